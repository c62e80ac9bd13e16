"""Entry point of ``python -m raftkit_cli``.

``demo`` and ``local`` start their nodes this way, so that ``raftkit`` need not be on PATH.
"""

from raftkit_cli.main import main

if __name__ == "__main__":
    main()

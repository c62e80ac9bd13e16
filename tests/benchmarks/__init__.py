"""What users get from raftkit through its public API, beside etcd and PySyncObj.

``tests/README.md`` says how to run it. Tests only check that it runs, and never assert a figure. The
files ``bench_*.py`` are separate tools for work on single parts; their figures are not published.
"""

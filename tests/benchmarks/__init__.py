"""What users get from raftkit through its public API, beside etcd and PySyncObj.

``docs/performance.md`` says how to run it. These are no tests: a figure is never asserted. The files ``bench_*.py``
are separate tools for work on single parts; their figures are not published.
"""

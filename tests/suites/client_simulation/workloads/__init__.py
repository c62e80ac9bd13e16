"""What users do. A workload is an endless coroutine that takes a ``User`` and records its calls. It judges nothing.

To add one, list it in ``plan.py``. Rules find their calls by the name of the call, or by the details recorded with it.
"""

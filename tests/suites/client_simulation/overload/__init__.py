"""Callers that arrive at a fixed rate, whatever the responses are.

A *case* (``run``) sends them on one of the ``ways`` into a cluster that has one of the ``bottlenecks``, while
``bystanders`` go on with their work. ``rules`` judges the result.

``fairness`` puts modest callers beside a heavy one. ``fitting_work`` has random mixes of callers that must all succeed.
"""

"""Deterministic simulation testing: the same random seed always gives the same run.

A scenario is a list of timed faults and client operations. A harness is a simulated cluster that plays a scenario.
There are two harnesses (:mod:`.harnesses`); options and reports call them rings. The engine harness runs only the Raft
logic of each node, its engine, without an event loop: :mod:`.engine_harness`. The runtime harness runs whole nodes in
virtual time: :mod:`.simulation`.

In both harnesses, a ``*_scenario`` module makes a scenario from a seed, and a ``*_run`` module plays it and returns a
:mod:`.report`. The rules that every run must keep are in :mod:`.rules`; :mod:`.invariants` checks them in the engine
harness, :mod:`.oracle` in the runtime harness. :mod:`.mutants` are planted bugs that the checks must find.
"""

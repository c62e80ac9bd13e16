"""raftkit's test of itself, which ``make sim`` runs. The same seed always gives the same run.

A scenario is a list of timed faults and client operations. :mod:`.engines` plays it on bare Raft engines, and
:mod:`.nodes` on whole nodes; options and reports call these two harnesses rings. :mod:`.shrink` shortens a scenario
that fails. :mod:`.mutants` are deliberate bugs that the checks must find. :mod:`.runner` is the command line.
"""

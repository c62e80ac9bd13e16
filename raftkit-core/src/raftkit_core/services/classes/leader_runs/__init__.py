"""Decides when the leader runs the commands of a class with ``run_on="leader"``.

- ``runner`` runs each call, limits its time and size, and appends its effect.
- ``held_calls`` is the bounded queue of the calls that wait to be run.
- ``copy_keeper`` decides when the working copy is made and dropped.
- ``slow_methods`` decides which methods need a thread.
- ``session_forecast`` predicts whether a call's session will admit it.
- ``type_recording`` records new stored types during a deploy.
- ``timer_guard`` puts off a timer that may have crashed the previous leader.

It may import ``replicated``, and sees the loop through ``runtime/views.py``. The loop knows only a ``WriteStage``.
"""

"""Decides when the leader runs the commands of a class with ``run_on="leader"``.

- ``runner`` runs each call, limits its time and size, and appends its effect.
- ``copy_keeper`` decides when the working copy is made and dropped.
- ``slow_methods`` decides which methods need a thread.
- ``session_forecast`` predicts whether a call's session will admit it.
- ``type_recording`` records new stored types during a deploy.
- ``timer_guard`` postpones a timer that may have crashed the previous leader.

It may import ``replicated``, and sees the loop through ``runtime/views.py``. The loop knows only a ``WriteStage``.

A command that runs on the leader:

1. ``runtime/held_writes.py:HeldWrites`` holds the call until ``copy_keeper.py:CopyKeeper`` has a working copy. That
   copy (``replicated/leader/working_state.py``) shares its containers with the committed state, and records what a
   command changes.
2. ``session_forecast.py:SessionForecast.admits`` predicts whether the call's session will admit it.
3. ``runner.py:LeaderRuns`` runs it, and appends its *effect* (the changes and the result) in the same loop step in
   which the working copy keeps it. The method gets a thread unless it is known to be quick. If it is slow after all, it
   is interrupted, undone and repeated in a thread.
4. On every node, ``runtime/effect_entries.py:EffectEntries.admit`` applies the effect only to the state that it was
   computed on. ``replicated/leader/effects.py`` builds records from their fields, without running their code; methods
   get complete copies.

``type_recording.py:TypeRecording`` records the stored types, or transfers the leadership to a voter that lacks the
additions. ``timer_guard.py:TimerGuard`` marks the timers that may have crashed an earlier leader. A transfer request
names the mark that its sender has survived (``runtime/begun_timer.py``). ``replicated/running/monitor.py`` counts and
times all methods, and logs where they fail or are stuck.
"""

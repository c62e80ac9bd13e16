"""Types that all other packages share. They do no I/O, and import nothing else of raftkit but the type ``Clock``."""

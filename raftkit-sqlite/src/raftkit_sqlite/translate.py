"""This package's short names for the core's translation of errors."""

from raftkit_core.storage.guard import damage_error, translate_error

corrupt = damage_error
translate = translate_error

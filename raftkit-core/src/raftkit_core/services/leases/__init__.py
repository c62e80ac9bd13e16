"""The leader's part of the leases of ``kv/1``. Begin at :mod:`.service`."""

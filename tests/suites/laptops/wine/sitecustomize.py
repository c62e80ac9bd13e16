"""Hides from Python what Windows has, but Wine 8 does not implement."""

import socket
import sys

sys.modules["_wmi"] = None  # a query crashes the process
for option in ("TCP_KEEPCNT", "TCP_KEEPIDLE", "TCP_KEEPINTVL"):
    delattr(socket, option)

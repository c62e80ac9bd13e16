"""The gateway's check of a node's contact with its leader, which etcd makes only if the client asks for it."""

from raftkit_core.errors import QuorumNotEnough
from raftkit_http.api.middleware import Call
from raftkit_http.etcd.failures import Code, EtcdError

HAS_LEADER_HEADER = "Grpc-Metadata-hasleader"
"""The form of the gRPC metadata ``hasleader`` in HTTP."""


def require_leader_if_asked(call: Call) -> None:
    """Raises: EtcdError if the client asks for a leader, and this node has heard none for too long."""
    if call.request.headers.get(HAS_LEADER_HEADER) == "true":
        try:
            call.node.check_contact()
        except QuorumNotEnough as error:
            raise EtcdError(Code.UNAVAILABLE, "etcdserver: no leader") from error

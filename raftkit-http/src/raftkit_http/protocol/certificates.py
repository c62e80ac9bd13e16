"""What messages say about a certificate that was refused, or that expires soon."""

import ssl
import time

from raftkit_core.admin.certificates import EXPIRED, NOT_TRUSTED, NOT_YET_VALID, WRONG_NAME, WRONG_PURPOSE
from raftkit_http.protocol.expiry import date_of

OTHER_SECRET = f"{NOT_TRUSTED}, so the secrets may differ"
CERTIFICATE_HINTS = {
    OTHER_SECRET: "give all nodes and clients of a cluster the same secret",
    NOT_TRUSTED: "name the file with the certificate of the nodes' CA as ca=FILE; or give the cluster's secret=",
    EXPIRED: "renew it at the node; raftkit certs dev ID does so for certificates that it made",
    NOT_YET_VALID: "compare the clocks of this machine and the node's",
    WRONG_NAME: "call the node by a name in its certificate, or add the name: raftkit certs dev ID --host NAME;"
    " for a node with a secret, add it to [security] allowed_hosts",
    WRONG_PURPOSE: "make one with extendedKeyUsage = serverAuth, clientAuth",
}
PEER_HINTS = CERTIFICATE_HINTS | {NOT_TRUSTED: "one CA must have signed both certificates"}
EXPIRY_IS_NEAR = 30 * 24 * 3600.0
"""A node warns this many seconds before its certificate expires. For a short-lived certificate it warns only during the
last tenth of the lifetime."""


class OtherSecret(ssl.SSLCertVerificationError):
    """A holder of a secret does not trust the other side's certificate."""


def near_expiry(valid_from: float, valid_until: float) -> str | None:
    """A phrase such as "expires on DATE" if a certificate expires soon or has expired, else None."""
    left = valid_until - time.time()
    if left > min((valid_until - valid_from) / 10, EXPIRY_IS_NEAR):
        return None
    return f"{'expires' if left > 0 else 'has expired'} on {date_of(valid_until)}"

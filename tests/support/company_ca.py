"""Certificates as a company issues them: from a CA below its root."""

from datetime import UTC, datetime, timedelta

import trustme

from raftkit_core.admin.tokens import write_private
from raftkit_core.types.security import Security


def issue(ca, folder, node_id, host="127.0.0.1", *, begins=-60, ends=86400):
    """Write the files of a node that trusts only ``ca``. The times are seconds from now."""
    first, last = (datetime.now(UTC) + timedelta(seconds=each) for each in (begins, ends))
    made = ca.issue_cert(node_id, host, not_before=first, not_after=last)
    files = Security(ca=folder / "ca.pem", cert=folder / f"{node_id}.pem", key=folder / f"{node_id}.key")
    folder.mkdir(exist_ok=True)
    for path, blobs in (
        (files.ca, [ca.cert_pem]),
        (files.cert, made.cert_chain_pems),
        (files.key, [made.private_key_pem]),
    ):
        write_private(path, "".join(blob.bytes().decode() for blob in blobs))
    return files


def issuing_ca():
    return trustme.CA().create_child_ca()

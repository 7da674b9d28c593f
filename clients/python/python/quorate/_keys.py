"""Keys and request IDs that come from requests, whose text a caller chooses."""

import hashlib
import re

# Leaves space for the braces and the number that a sliding window adds.
_KEY_BYTES = 990
_REQUEST_ID_BYTES = 255
# The form of the IDs that middleware derives from others: successors and hashes.
_DERIVED_ID = re.compile("(after|sha256):[0-9a-f]{64}")
_SURROGATE = re.compile("[\ud800-\udfff]")


def _hashed(encoded: bytes) -> str:
    return f"sha256:{hashlib.sha256(encoded).hexdigest()}"


def bounded(key: str) -> str:
    """Returns `key`, or its hash if the cluster would refuse its length."""
    # A character takes at most four bytes.
    if len(key) <= _KEY_BYTES // 4:
        return key
    encoded = key.encode(errors="replace")
    return key if len(encoded) <= _KEY_BYTES else _hashed(encoded)


def sent_id(supplied: str) -> str:
    """Returns the request ID that middleware sends. No other supplied ID leads to it, or to one of its successors."""
    encoded = supplied.encode(errors="surrogatepass")
    is_plain = len(encoded) <= _REQUEST_ID_BYTES and not _DERIVED_ID.fullmatch(supplied)
    return supplied if is_plain and not _SURROGATE.search(supplied) else _hashed(encoded)

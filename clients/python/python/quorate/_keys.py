"""Keys that come from requests, whose text a caller chooses."""

import hashlib
import re
from uuid import UUID

from ._errors import InvalidError
from ._types import Key

# Leaves space for the braces and the number that a sliding window adds.
_KEY_BYTES = 990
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


def account_key(account: Key) -> str:
    """Returns the key of an account's name. A name that the cluster would refuse is hashed, so it counts like others."""
    if not isinstance(account, str | int | UUID):
        raise InvalidError(f"the account must be a str, an int or a UUID, not a {type(account).__name__}")
    name = str(account)
    return bounded(name) if name and not _SURROGATE.search(name) else _hashed(name.encode(errors="surrogatepass"))

#!/usr/bin/env bash
# Tests the HTTP API of a new `quorated dev` cluster against its OpenAPI document, with all checks of schemathesis,
# and that two client generators take the document as it is.
#
# Usage: tests/openapi/run.sh [--tls] [OPTIONS OF `schemathesis run`]
# QUORATE_BINARIES names a directory with quorated and quorate (default: target/debug). The tools go to target/openapi.
# The nodes listen on $PORT (default: 25600) and the next two ports.
set -euo pipefail

here=$(cd "$(dirname "$0")" && pwd)
target=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../target}")
bin=$(cd "${QUORATE_BINARIES:-${BIN:-$target/debug}}" && pwd)
port=${PORT:-25600}
tls=()
if [[ ${1:-} == --tls ]]; then
    tls=(--tls)
    shift
fi

environment=$target/openapi
PATH=$environment/bin:$PATH
if ! cmp --silent "$here/requirements.txt" "$environment/requirements.txt"; then
    python3 -m venv "$environment"
    "$environment/bin/pip" install --quiet --no-compile --requirement "$here/requirements.txt"
    cp "$here/requirements.txt" "$environment"
fi
mypy --strict --allow-untyped-decorators --cache-dir "$environment/mypy" "$here/hooks.py"

work=$(mktemp -d)
cd "$work"
"$bin/quorated" dev --port "$port" --http 0 --data-dir data "${tls[@]}" >banner &
dev=$!
trap 'kill "$dev" 2>/dev/null; wait "$dev" || true; rm -rf "$work"' EXIT
until url=$(grep -Eso -m1 'https?://127\.0\.0\.1:[0-9]+' banner); do
    kill -0 "$dev"
    sleep 0.2
done

unset "${!QUORATE_@}"
export QUORATE_ENDPOINTS=127.0.0.1:$port
credentials=()
if ((${#tls[@]})); then
    export QUORATE_TLS_CA=data/certs/ca.crt QUORATE_TLS_CERT=data/certs/admin.crt QUORATE_TLS_KEY=data/certs/admin.key
    token=$("$bin/quorate" token create schemathesis --role client --allow-give-back --allow-reset)
    credentials=(--tls-verify "$QUORATE_TLS_CA" --header "Authorization: Bearer $token")
fi
"$bin/quorate" policy apply -f "$here/policies.toml"

curl --fail --silent --show-error ${QUORATE_TLS_CA:+--cacert "$QUORATE_TLS_CA"} --output openapi.json "$url/openapi.json"
if ! openapi-generator-cli generate -i openapi.json -g python -o first >generator.log 2>&1 ||
    grep -Eq 'Error count|\] ERROR' generator.log; then
    cat generator.log
    exit 1
fi
openapi-python-client generate --path openapi.json --output-path second --fail-on-warning

SCHEMATHESIS_HOOKS=$here/hooks.py PYTHONDONTWRITEBYTECODE=1 \
    schemathesis --config-file "$here/schemathesis.toml" run "$url/openapi.json" "${credentials[@]}" "$@"

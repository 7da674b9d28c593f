"""Teaches schemathesis the rules that OpenAPI can state only in descriptions.

Its own checks expect 400 exactly if a request violates the schema. Where that expectation is wrong, `filter_failure` drops the
report, and a check in this file demands the right answer instead.
"""

from typing import Any

import jsonschema_rs
import schemathesis
from schemathesis import Case, CheckContext, HookContext, Response
from schemathesis.core.failures import AcceptedNegativeData, Failure
from schemathesis.openapi.checks import RejectedPositiveData

# JSON Schema counts characters, and the server counts bytes of UTF-8. Maps a member's name to its `maxLength`.
MAX_BYTES: dict[str, int] = {}
VALIDATORS: dict[str, jsonschema_rs.Draft202012Validator] = {}


@schemathesis.hook
def before_load_schema(context: HookContext, document: dict[str, Any]) -> None:
    """Reads the bounds, and moves the bodies of links to the place where OpenAPI Generator would refuse them."""
    schemas = document["components"]["schemas"]
    texts = {"key": schemas["Key"], "request_id": schemas["RequestId"], "id": schemas["LotId"]}
    texts["reason"] = schemas["OverrideRequest"]["properties"]["reason"]
    MAX_BYTES.update({name: schema["maxLength"] for name, schema in texts.items()})
    for name in "BatchCall", "BatchRequest":
        root = {"$ref": f"#/components/schemas/{name}", "components": {"schemas": schemas}}
        VALIDATORS[name] = jsonschema_rs.Draft202012Validator(root)
    header = document["components"]["parameters"]["IdempotencyKey"]
    VALIDATORS["IdempotencyKey"] = jsonschema_rs.Draft202012Validator(header["schema"])
    for item in document["paths"].values():
        for link in item["post"]["responses"]["200"].get("links", {}).values():
            link["requestBody"] = link["x-requestBody"]


@schemathesis.hook
def before_call(context: HookContext, case: Case[Any], kwargs: dict[str, Any]) -> None:
    """Drops a valid Idempotency-Key beside `request_id`, because the 400 for that pair would hide any other fault."""
    has_request_id = isinstance(case.body, dict) and "request_id" in case.body
    if has_request_id and VALIDATORS["IdempotencyKey"].is_valid(case.headers.get("Idempotency-Key")):
        del case.headers["Idempotency-Key"]


def has_too_many_bytes(value: object, name: str = "") -> bool:
    if isinstance(value, dict):
        return any(has_too_many_bytes(member, key) for key, member in value.items())
    if isinstance(value, list):
        return any(map(has_too_many_bytes, value))
    return isinstance(value, str) and name in MAX_BYTES and len(value.encode(errors="replace")) > MAX_BYTES[name]


def breaks_described_rule(case: Case[Any], response: Response) -> bool:
    if response.request.method != "POST" or case.path == "/v1/batch" or not isinstance(case.body, dict):
        return False
    has_two_ids = "request_id" in case.body and "Idempotency-Key" in response.request.headers
    return has_two_ids or has_too_many_bytes(case.body)


def is_executed_batch(case: Case[Any], response: Response) -> bool:
    return case.path == "/v1/batch" and response.status_code == 200


@schemathesis.check
def described_rules_are_enforced(context: CheckContext, response: Response, case: Case[Any]) -> None:
    if breaks_described_rule(case, response):
        assert response.status_code in (400, 401, 413), "two IDs or too many bytes were not refused"


@schemathesis.check
def batch_rejects_exactly_its_invalid_calls(context: CheckContext, response: Response, case: Case[Any]) -> None:
    if not is_executed_batch(case, response):
        return
    assert isinstance(case.body, dict), "the batch is no object"
    for error in VALIDATORS["BatchRequest"].iter_errors(case.body):
        assert len(error.instance_path) > 1, f"the batch itself is invalid: {error.message}"
    calls = case.body["calls"]
    assert isinstance(calls, list)
    for call, result in zip(calls, response.json()["results"], strict=True):
        is_valid = VALIDATORS["BatchCall"].is_valid(call) and not has_too_many_bytes(call)
        assert is_valid == (result["status"] != 400), f"{call} got {result}"


@schemathesis.hook
def filter_failure(context: HookContext, failure: Failure, case: Case[Any], response: Response) -> bool:
    if isinstance(failure, RejectedPositiveData):
        return not breaks_described_rule(case, response)
    if isinstance(failure, AcceptedNegativeData) and is_executed_batch(case, response):
        return all(result["status"] != 400 for result in response.json()["results"])
    return True

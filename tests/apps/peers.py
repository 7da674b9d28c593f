"""The recipe's applications with other limiters. Their authentication, CORS and routes stay the same."""

import tomli
from frameworks import Edit

NONE, LIBRARY, LUA, QUORATE = "no limiter", "library", "Lua", "Quorate"
# The recipe's three token buckets, in the order of the script's keys.
POLICIES = ["per-user", "per-address", "global"]

# Charges all buckets or none. Each key has two arguments: its capacity, and its refill per second.
SCRIPT = """
local time = redis.call('TIME')
local now, levels, tightest = time[1] + time[2] / 1e6, {}, 1
for at, key in ipairs(KEYS) do
  local capacity, state = tonumber(ARGV[2 * at - 1]), redis.call('HMGET', key, 'level', 'at')
  levels[at] = state[1] and math.min(capacity, state[1] + math.max(0, now - state[2]) * ARGV[2 * at]) or capacity
  if levels[at] < levels[tightest] then tightest = at end
end
local cost = levels[tightest] >= 1 and 1 or 0
local function refill_time(at) return (ARGV[2 * at - 1] - levels[at] + cost) / ARGV[2 * at] end
for at = 1, #KEYS * cost do
  redis.call('HSET', KEYS[at], 'level', levels[at] - cost, 'at', now)
  redis.call('PEXPIRE', KEYS[at], math.ceil(refill_time(at) * 1000) + 1)
end
return {cost, tonumber(ARGV[2 * tightest - 1]), math.floor(levels[tightest] - cost), math.ceil(refill_time(tightest))}
"""


def script_arguments(policy_file: str) -> str:
    policies = {policy["name"]: policy for policy in tomli.loads(policy_file)["policy"]}
    arguments = []
    for name in POLICIES:
        units, _, period = policies[name]["refill"].partition("/")
        arguments.append(f"{policies[name]['capacity']} {int(units) / {'s': 1, 'm': 60}[period]}")
    return " ".join(arguments)


def _fastapi(dependency: str, **route: str) -> Edit:
    changes = {
        "import quorate\n": "import on_redis\nimport quorate\nfrom fastapi import Request\n",
        "RateLimit(limiter, limits=limits)": dependency,
        "add_middleware(RateLimitMiddleware,": "add_middleware(lambda app, *_, **__: app,",
    }
    return Edit("app.py", changes | ({"async def items()": route["items"]} if route else {}))


def _express(handlers: str) -> Edit:
    changes = {
        "/** @type {Limit[]} */": f'import * as onRedis from "../redis/on-redis.js";\nconst handlers = {handlers};',
        "expressMiddleware({ client, limits: [...LIMITS, ...own] })": "handlers",
        'app.use(expressMiddleware({ client, policy: "per-address", ifUnchecked: true }));': "",
    }
    return Edit("app.js", changes)


EDITS = {
    ("fastapi", NONE): _fastapi("get_current_user"),
    ("fastapi", LIBRARY): _fastapi(
        "on_redis.remember_user(get_current_user)", items="@on_redis.slowapi\nasync def items(request: Request)"
    ),
    ("fastapi", LUA): _fastapi("on_redis.script(get_current_user)"),
    ("express", NONE): _express("[]"),
    ("express", LIBRARY): _express("await onRedis.library()"),
    ("express", LUA): _express("await onRedis.script()"),
}

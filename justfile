# The daily acts. `just verify` reads and never writes; `just fix` writes.

# A three-node cluster on this machine.
run *args:
    cargo run --release --bin quorated -- dev {{args}}

# All tests.
test *args:
    cargo test --workspace {{args}}

# What CI checks after the tests.
verify:
    .ci/run format clippy docs deny

# The client with each of its features by itself, and with none.
features:
    .ci/run features

# Formats and applies what clippy can.
fix:
    cargo clippy --workspace --all-targets --fix --allow-dirty
    cargo fmt --all

# Load on a cluster.
bench *args:
    cargo run --release --bin quorate -- bench {{args}}

# Time of a check in the core, beside other limiters in one process; `QUORATE_LONG=1` also for ten million keys.
bench-core *args:
    cargo bench --package quorate-bench --bench checks -- {{args}}

# Instructions of a check in the core, counted by callgrind: needs valgrind and gungraun-runner, and says so.
bench-instructions *args:
    cargo bench --package quorate-bench --bench instructions -- {{args}}

# Memory of ten million keys in the core, and what is given back once they have expired.
bench-memory *args:
    cargo bench --package quorate-bench --bench memory -- {{args}}

# Quorate on three processes beside Redis, throttlecrab-server and bare gRPC, by turns; see `just bench-peers --help`.
bench-peers *args: (bench-cluster "peers" args)

# What three nodes with 12 shards cost that nobody asks.
bench-idle *args: (bench-cluster "idle" args)

# How soon shards have another leader after theirs was killed, under load: 200 of them.
bench-failover *args: (bench-cluster "failover" args)

# What callers notice while a snapshot of ten million keys is written.
bench-snapshot *args: (bench-cluster "snapshot" args)

# Ten times the load that the cluster can carry, for a minute; its disks are slowed down.
bench-overload *args: (bench-cluster "overload" args)

[private]
bench-cluster what *args:
    cargo build --release --package quorate-node --bin quorated --package quorate-peers --bin bench-cluster
    cargo run --release --package quorate-peers --bin bench-cluster -- {{what}} {{args}}

# The long forms of the property tests: a million events an algorithm.
long:
    QUORATE_LONG=1 cargo test --release --package quorate-core -- --include-ignored

# Nodes that die in the middle of every kind of write, and all that lose power at once, again and again: for an hour or two.
deaths:
    QUORATE_LONG=1 cargo test --package quorate-tests --test deaths --test power

# Whole clusters in one thread on virtual time: planted faults and 10,000 seeds, or the story of one; see `just sim --help`.
sim *args="--planted --seeds 10000":
    cargo sim {{args}}

# What happens to a cluster in a year, on real processes with addresses of their own, as a table: all of it, or `just chaos [SEED] [WORD…]`.
# Needs Debian's iproute2 and nftables, and says so; touches nothing of this machine's network.
chaos *args:
    cargo build --profile trial --package quorate-node --package quorate-tests --bins
    target/trial/chaos {{args}}

# What an outage costs the requests of a service, and how soon it is over: three processes killed, paused and slowed down.
outage:
    cargo bench --package quorate-tests --bench outage

# Bytes that nobody chose, into one decoder, the core or `all` of them, for a minute or as long as you say; `just fuzz` lists them. Needs a
# nightly compiler and `cargo install cargo-fuzz --locked`. What it finds worth keeping goes into the corpus.
fuzz target="" seconds="60":
    tests/fuzz/run {{target}} {{seconds}}

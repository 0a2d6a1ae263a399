#!/usr/bin/env bash
# fixedbitset 0.5.0 and 0.5.9: Cargo takes them for compatible, but their serialized forms differ.
# Both have the fields `length` and `data`. The older one has a number for each block of bits there,
# and the newer one a number for each byte.
#
# So 0.5.0 accepts the JSON of 0.5.9 without an error, and has other members. A program meets this
# when it is rolled back past a `cargo update`. Seen, for a set of 64 bits with the members 1 and 40:
#
#   0.5.9 writes {"length":64,"data":[2,0,0,0,0,1,0,0]}
#   0.5.0 reads [1, 320]
#
# Needs Rust on a 64-bit machine. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src
cat > src/main.rs <<'END'
use fixedbitset::FixedBitSet;

fn main() -> serde_json::Result<()> {
    match std::env::args().nth(1) {
        Some(json) => {
            let set: FixedBitSet = serde_json::from_str(&json)?;
            println!("{:?}", Vec::from_iter(set.ones()));
        }
        None => {
            let mut set = FixedBitSet::with_capacity(64);
            set.extend([1, 40]);
            println!("{}", serde_json::to_string(&set)?);
        }
    }
    Ok(())
}
END

# Runs the program with a version of fixedbitset.
run() {
    cat > Cargo.toml <<END
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
fixedbitset = { version = "=$1", features = ["serde"] }
serde_json = "=1.0.154"
END
    cargo run --quiet -- "${@:2}"
}

json=$(run 0.5.9)
members=$(run 0.5.0 "$json")
echo "0.5.9 writes $json"
echo "0.5.0 reads $members"
[[ $members == "[1, 320]" ]]

#!/usr/bin/env bash
# rust_decimal 1.40.0 and 1.41.0: `exp` gives different results, by enough to change an amount of
# money that is rounded to cents. Cargo treats the two versions as compatible.
#
# So after `cargo update`, a replica with the new build computes other interest than its peers.
# Output seen, for 1,000 loans with continuous compounding:
#
#   2 amounts differ, such as 32975.57 and 32975.58
#
# Needs Rust. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cat > "$dir/src/main.rs" <<'END'
use rust_decimal::{Decimal, MathematicalOps};

fn main() {
    for days in 1..=1000 {
        let principal = Decimal::new(100_000 + days * 7919, 2);
        let rate = Decimal::new(days % 700 + 1, 4);
        let years = Decimal::from(days) / Decimal::from(365);
        println!("{}", (principal * (rate * years).exp()).round_dp(2));
    }
}
END
for version in 1.40.0 1.41.0; do
    cat > "$dir/Cargo.toml" <<END
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
rust_decimal = { version = "=$version", default-features = false, features = ["maths"] }
END
    cargo run --quiet --manifest-path "$dir/Cargo.toml" > "$dir/$version"
done
paste "$dir/1.40.0" "$dir/1.41.0" | awk '$1 != $2' > "$dir/differences"
count=$(wc -l < "$dir/differences")
echo "$count amounts differ, such as $(head -1 "$dir/differences" | sed 's/\t/ and /')"
((count == 2))

#!/usr/bin/env bash
# ron 0.12.1 with serde 1.0.229: in an enum with `#[serde(untagged)]`, a newtype comes back as an
# earlier variant that is a struct with one field. There is no error.
#
# RON writes the newtype as `(5)`, and the struct as `(id:5)`. So the text tells them apart, but
# reading it does not. serde_json brings the same value back. Give the enum a tag. Output seen:
#
#   RON   (5) is read as Created(Created { id: 5 })
#   JSON  5 is read as Price(Cents(5))
#
# Needs Rust. It exits with 1 if the libraries behave differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"
cat > "$dir/Cargo.toml" <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
ron = "=0.12.1"
serde = { version = "=1.0.229", features = ["derive"] }
serde_json = "=1.0.154"
END
cat > "$dir/src/main.rs" <<'END'
use serde::{Deserialize, Serialize};
use std::process::ExitCode;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Created {
    id: u32,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Cents(u32);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Event {
    Created(Created),
    Price(Cents),
}

fn main() -> ExitCode {
    let price = Event::Price(Cents(5));
    let text = ron::to_string(&price).expect("it can be written");
    let from_ron: Event = ron::from_str(&text).expect("it can be read");
    println!("RON   {text} is read as {from_ron:?}");
    let text = serde_json::to_string(&price).expect("it can be written");
    let from_json: Event = serde_json::from_str(&text).expect("it can be read");
    println!("JSON  {text} is read as {from_json:?}");
    let is_as_seen = from_ron == Event::Created(Created { id: 5 }) && from_json == price;
    if is_as_seen { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
END
cargo run --quiet --manifest-path "$dir/Cargo.toml"

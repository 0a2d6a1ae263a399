#!/usr/bin/env bash
# serde_json 1.0.154 with serde 1.0.229: a map with numbers as keys is written, and cannot be read
# again, if it is in an enum with `#[serde(tag = "…")]` or in a field with `#[serde(flatten)]`.
#
# The same map alone, or in a plain struct, comes back. So a program saves its data for months, and
# fails when it first loads it. Write a test that reads what was written, or use keys that are text.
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
serde = { version = "=1.0.229", features = ["derive"] }
serde_json = "=1.0.154"
END
cat > "$dir/src/main.rs" <<'END'
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::{collections::BTreeMap, process::ExitCode};

type Seats = BTreeMap<u32, String>;

#[derive(Serialize, Deserialize)]
struct Plain {
    seats: Seats,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Event { seats: Seats },
}

#[derive(Serialize, Deserialize)]
struct Flattened {
    #[serde(flatten)]
    plain: Plain,
}

/// Writes a value, and says whether it can be read again.
fn comes_back<T: Serialize + DeserializeOwned>(value: T) -> bool {
    let text = serde_json::to_string(&value).expect("it can be written");
    let read = serde_json::from_str::<T>(&text);
    match &read {
        Ok(_) => println!("{text}: comes back"),
        Err(error) => println!("{text}: {error}"),
    }
    read.is_ok()
}

fn main() -> ExitCode {
    let seats = Seats::from([(12, "Ada".into())]);
    let plain = comes_back(Plain { seats: seats.clone() });
    let tagged = comes_back(Tagged::Event { seats: seats.clone() });
    let flattened = comes_back(Flattened { plain: Plain { seats } });
    if plain && !tagged && !flattened { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
END
cargo run --quiet --manifest-path "$dir/Cargo.toml"

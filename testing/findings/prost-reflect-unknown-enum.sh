#!/usr/bin/env bash
# prost-reflect 0.16.5: `deny_unknown_fields(false)` also accepts unknown values of enums in JSON.
# The field then has its default value, which is the first one of the enum.
#
# A server sets this option so that newer clients may send fields that it does not know. If such a
# client sends a new comparison, the server reads it as EQUAL, and does what the client did not ask
# for. Remove unknown fields yourself, and read the rest strictly. Seen:
#
#   {"result":"AT_LEAST"} strictly: unrecognized enum value 'AT_LEAST' at line 1 column 20
#   {"result":"AT_LEAST"} with unknown fields allowed: EQUAL
#
# Needs Rust. It exits with 1 if the library behaves differently.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src
cat > Cargo.toml <<'END'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"

[dependencies]
prost-reflect = { version = "=0.16.5", features = ["serde"] }
protox = "=0.10.0"
serde_json = "=1.0.154"
END
cat > compare.proto <<'END'
syntax = "proto3";
enum Comparison { EQUAL = 0; GREATER = 1; }
message Compare { Comparison result = 1; }
END
cat > src/main.rs <<'END'
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage};
use std::process::ExitCode;

const JSON: &str = r#"{"result":"AT_LEAST"}"#;

/// The comparison that is read, or the error.
fn read(pool: &DescriptorPool, is_strict: bool) -> Option<String> {
    let options = DeserializeOptions::new().deny_unknown_fields(is_strict);
    let mut json = serde_json::Deserializer::from_str(JSON);
    let kind = pool.get_message_by_name("Compare")?;
    let message = match DynamicMessage::deserialize_with_options(kind, &mut json, &options) {
        Ok(message) => message,
        Err(error) => return Some(error.to_string()),
    };
    let number = message.get_field_by_name("result")?.as_enum_number()?;
    Some(pool.get_enum_by_name("Comparison")?.get_value(number)?.name().into())
}

fn main() -> ExitCode {
    let mut compiler = protox::Compiler::new(["."]).expect("a directory");
    let files = compiler.open_file("compare.proto").expect("a protocol").encode_file_descriptor_set();
    let pool = DescriptorPool::decode(files.as_slice()).expect("a protocol");
    let strict = read(&pool, true).unwrap_or_default();
    let lenient = read(&pool, false).unwrap_or_default();
    println!("{JSON} strictly: {strict}");
    println!("{JSON} with unknown fields allowed: {lenient}");
    if strict.contains("AT_LEAST") && lenient == "EQUAL" { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
END
cargo run --quiet

//! Generates the gRPC code from `proto`, and saves the descriptors for the JSON gateway. We use
//! `protox`, so that building does not need `protoc`.

use prost::Message;
use std::error::Error;
use std::path::PathBuf;

const FILES: [&str; 5] =
    ["etcdserverpb.proto", "v3lockpb.proto", "v3electionpb.proto", "health.proto", "kv.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?).join("protocols");
    std::fs::write(out, files.encode_to_vec())?;
    tonic_prost_build::configure()
        .bytes(".")
        .codec_path("crate::proto::SmallBuffers")
        .compile_fds(files)?;
    Ok(())
}

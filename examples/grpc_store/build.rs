//! Generates the code for `store.proto`. This needs no `protoc` on the system.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=store.proto");
    let files = protox::compile(["store.proto"], ["."])?;
    Ok(tonic_prost_build::configure().compile_fds(files)?)
}

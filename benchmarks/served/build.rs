//! Compiles the API of etcd.

#[cfg(not(feature = "etcd"))]
fn main() {}

#[cfg(feature = "etcd")]
fn main() -> Result<(), Box<dyn std::error::Error>> {
    const PROTOCOLS: &str = "../../kv/proto";
    println!("cargo:rerun-if-changed={PROTOCOLS}");
    let files = protox::compile(["etcdserverpb.proto"], [PROTOCOLS])?;
    tonic_prost_build::configure().build_server(false).bytes(".").compile_fds(files)?;
    Ok(())
}

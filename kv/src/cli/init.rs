//! `kv init`: writes a configuration that works without changes, with certificates and a root token.

use crate::cli::failure::Failure;
use clap::Args;
use kv::api::{new_token, sha256};
use kv::config::{Config, without_port};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

#[derive(Args)]
pub(crate) struct Init {
    /// Where to write the files
    #[arg(default_value = ".")]
    folder: PathBuf,
    /// The name of the cluster
    #[arg(long, default_value = "kv")]
    cluster: String,
    /// The machines, by name or IP address; the same one can be named several times
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "HOST,HOST",
        default_value = "127.0.0.1,127.0.0.1,127.0.0.1"
    )]
    hosts: Vec<String>,
}

pub(crate) fn init(init: Init) -> Result<(), Failure> {
    std::fs::create_dir_all(&init.folder)?;
    let file = init.folder.join("cluster.yaml");
    let is_new = !file.exists();
    if is_new {
        let token = new_token();
        write_new(&init.folder.join("root.token"), &token, true)?;
        write_new(&file, &configuration(&init, &sha256(&token)), false)?;
    }
    let config = Config::load(&file).map_err(|error| Failure::usage(error.to_string()))?;
    let authority = Authority::open(&init.folder, &config.cluster)?;
    let mut names = Vec::new();
    for node in &config.nodes {
        let certificate = init.folder.join(format!("{}.pem", node.name));
        if !certificate.exists() {
            authority.certify(&node.name, [&node.raft, &node.http], &init.folder)?;
            names.push(node.name.as_str());
        }
    }
    let folder = init.folder.display();
    if !is_new {
        let names = if names.is_empty() { "none".to_string() } else { names.join(", ") };
        println!("{folder}/cluster.yaml exists; new certificates: {names}");
        return Ok(());
    }
    let addresses: Vec<_> = config.nodes.iter().map(|node| node.http.as_str()).collect();
    print!(
        "{folder} has a configuration, certificates and the root token.\n\
         Copy it to each machine without ca.key, and start the node there:\n\
         \n\
         \x20 kv serve --config {folder}/cluster.yaml --name {}\n\
         \n\
         For the other commands:\n\
         \n\
         \x20 export KV_NODES={} KV_CA={folder}/ca.pem KV_TOKEN=$(cat {folder}/root.token)\n\
         \n\
         To add a node later, add it to cluster.yaml, and run `kv init {folder}` again.\n",
        names.first().unwrap_or(&"node1"),
        addresses.join(",")
    );
    Ok(())
}

fn configuration(init: &Init, root_token_sha256: &str) -> String {
    let mut text = format!("cluster: {}\nnodes:\n", init.cluster);
    for (number, host) in init.hosts.iter().enumerate() {
        // Nodes on the same machine need different ports.
        let before = init.hosts[..number].iter().filter(|other| *other == host).count();
        let raft = 7101 + before;
        let http = 2379 + before;
        let id = number + 1;
        let _ = writeln!(
            text,
            "  - {{ name: node{id}, id: {id}, raft: \"{host}:{raft}\", http: \"{host}:{http}\" }}"
        );
    }
    text += "tls: { authority: ca.pem, certificate: \"{name}.pem\", key: \"{name}.key\", clients: true }\n";
    text += &format!("root_token_sha256: {root_token_sha256}\n");
    text
}

/// The authority that signs the certificates of the nodes.
struct Authority(Issuer<'static, KeyPair>);

impl Authority {
    /// Opens the authority in a folder, or creates it.
    fn open(folder: &Path, cluster: &str) -> Result<Authority, Failure> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("authority of {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let file = folder.join("ca.key");
        if file.exists() {
            let key = KeyPair::from_pem(&std::fs::read_to_string(file)?).map_err(failed)?;
            return Ok(Authority(Issuer::new(params, key)));
        }
        let key = KeyPair::generate().map_err(failed)?;
        write_new(&file, &key.serialize_pem(), true)?;
        let certificate = params.self_signed(&key).map_err(failed)?;
        write_new(&folder.join("ca.pem"), &certificate.pem(), false)?;
        Ok(Authority(Issuer::new(params, key)))
    }

    /// Writes the certificate and the key of a node.
    fn certify(&self, name: &str, addresses: [&String; 2], folder: &Path) -> Result<(), Failure> {
        let mut hosts = vec!["localhost".to_string(), "127.0.0.1".to_string()];
        hosts.extend(addresses.map(|address| without_port(address).to_string()));
        hosts.sort();
        hosts.dedup();
        let mut params = CertificateParams::new(hosts).map_err(failed)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, &self.0).map_err(failed)?;
        write_new(&folder.join(format!("{name}.key")), &key.serialize_pem(), true)?;
        write_new(&folder.join(format!("{name}.pem")), &certificate.pem(), false)
    }
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::other(format!("cannot create a certificate: {error}"))
}

/// Writes a file that does not exist yet. Only its owner may read it if it is secret.
fn write_new(path: &Path, text: &str, is_secret: bool) -> Result<(), Failure> {
    let mode = if is_secret { 0o600 } else { 0o644 };
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| Failure::other(format!("{} cannot be written: {error}", path.display())))
}

//! `kv init`, which writes a ready-to-use configuration, with certificates and a root token.
//!
//! It never overwrites a file. Running it again only creates the certificates that are missing,
//! which is how you renew one, or get one for a new node.

use crate::cli::failure::Failure;
use clap::Args;
use kv::api::sha256;
use kv::config::new_token;
use kv::config::{
    Config, NodeConfig, Replicas, check_cluster_name, is_host, is_plain, without_port,
};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::Write;
use std::net::Ipv6Addr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[derive(Args)]
pub(crate) struct Init {
    /// The directory to write the files to
    #[arg(default_value = ".")]
    dir: PathBuf,
    /// The name of the cluster
    #[arg(long, default_value = "kv")]
    cluster: String,
    /// The host name or IP address of each node; repeat a host to run several nodes on it
    #[arg(
        long,
        value_delimiter = ',',
        value_name = "HOST,HOST",
        default_value = "127.0.0.1,127.0.0.1,127.0.0.1"
    )]
    hosts: Vec<String>,
    /// Instead of --hosts, a host name pattern for numbered replicas, such as kv-{}.kv.default.svc
    #[arg(long, value_name = "PATTERN", conflicts_with = "hosts")]
    replicas: Option<String>,
    /// Also write a client certificate for this user, as USER.pem and USER.key
    #[arg(long = "client", value_name = "USER")]
    clients: Vec<String>,
}

/// The file name, without its extension, of the client certificate for Kubernetes' API server.
const API_SERVER: &str = "apiserver";
const ROOT: &str = "root";
/// The file name of the certificate that all replicas share.
const REPLICA: &str = "replica";

const DAY: Duration = Duration::from_secs(86_400);
/// We have no way to revoke a certificate, so a leaked one stays valid until it expires. Like
/// kubeadm, we give the CA ten years and all other certificates one.
const CA_DAYS: u32 = 3650;
const CERTIFICATE_DAYS: u32 = 365;

/// A certificate that should exist in the directory.
struct Wanted<'a> {
    /// The name of its files, without the extension.
    file: &'a str,
    common_name: &'a str,
    /// The host names of a node. Empty for a client certificate.
    hosts: Vec<String>,
}

impl<'a> Wanted<'a> {
    fn node(node: &'a NodeConfig) -> Wanted<'a> {
        let hosts = [&node.raft, &node.http]
            .map(|address| without_port(address).trim_matches(['[', ']']).to_string());
        Wanted::server(&node.name, hosts.into())
    }

    /// A wildcard certificate for any number of replicas, whose host names may only differ in their
    /// first label.
    fn replicas(replicas: &Replicas) -> Result<Wanted<'a>, Failure> {
        let mut hosts = Vec::new();
        for address in [&replicas.raft, &replicas.http] {
            let (_, domain) = without_port(address).split_once('.').unwrap_or_default();
            if !domain.contains('.') || domain.contains("{}") {
                return Err(Failure::usage(format!(
                    "a wildcard certificate cannot cover {address}; use a name like \
                     kv-{{}}.kv.default.svc"
                )));
            }
            // In Kubernetes, the bare domain is the headless service that clients connect to.
            hosts.extend([format!("*.{domain}"), domain.to_string()]);
        }
        Ok(Wanted::server(REPLICA, hosts))
    }

    /// A certificate for `hosts`, and for clients on the same machine.
    fn server(name: &'a str, mut hosts: Vec<String>) -> Wanted<'a> {
        hosts.extend(["localhost".to_string(), "127.0.0.1".to_string()]);
        hosts.retain(|host| !host.is_empty());
        hosts.sort();
        hosts.dedup();
        Wanted { file: name, common_name: name, hosts }
    }

    fn client(file: &'a str, user: &'a str) -> Wanted<'a> {
        Wanted { file, common_name: user, hosts: Vec::new() }
    }
}

/// Checks the options that we paste into the configuration, or use as file names.
fn check_options(init: &Init) -> Result<(), Failure> {
    check_cluster_name(&init.cluster).map_err(Failure::usage)?;
    for host in init.hosts.iter().chain(&init.replicas) {
        if !is_host(&host.replace("{}", "0")) {
            return Err(Failure::usage(format!(
                "{host:?} is not a valid host; use an IP address, or a name in ASCII (Punycode)"
            )));
        }
    }
    if let Some(user) = init.clients.iter().find(|user| !is_plain(user)) {
        return Err(Failure::usage(format!(
            "{user:?} cannot be used as a file name; use letters, digits, - and _"
        )));
    }
    Ok(())
}

/// Fails if two certificates would have the same file name, because one would overwrite the other.
/// For example, a user named `apiserver` could be handed root's certificate. We ignore case, as
/// some file systems do.
fn check_distinct(wanted: &[Wanted]) -> Result<(), Failure> {
    let mut taken = HashSet::from(["ca".to_string()]);
    for Wanted { file, common_name, hosts } in wanted {
        if !taken.insert(file.to_ascii_lowercase()) {
            return Err(Failure::usage(format!(
                "{file}.pem is already taken, by the CA, a node, another client or root's \
                 {API_SERVER}.pem; choose another name"
            )));
        }
        if *common_name == ROOT && !hosts.is_empty() {
            return Err(Failure::usage("a node called root would have root's rights; rename it"));
        }
    }
    Ok(())
}

pub(crate) fn init(init: Init) -> Result<(), Failure> {
    check_options(&init)?;
    let file = init.dir.join("cluster.yaml");
    let is_new = !file.exists();
    let token = new_token();
    let text = configuration(&init, &sha256(&token));
    let config = if is_new {
        Config::parse(&text).map_err(|error| Failure::usage(error.reason))?
    } else {
        Config::load(&file).map_err(|error| Failure::usage(error.to_string()))?
    };
    let mut wanted = match &config.replicas {
        Some(replicas) => vec![Wanted::replicas(replicas)?],
        None => config.nodes.iter().map(Wanted::node).collect(),
    };
    wanted.push(Wanted::client(API_SERVER, ROOT));
    wanted.extend(init.clients.iter().map(|user| Wanted::client(user, user)));
    check_distinct(&wanted)?;

    // We write nothing until the options have passed every check. Otherwise a second run with
    // corrected options would find the bad configuration, and keep it.
    if is_new {
        std::fs::create_dir_all(&init.dir)?;
        write_new(&init.dir.join("root.token"), &token, true)?;
        write_new(&file, &text, false)?;
    }
    let ca = Ca::open(&init.dir)?;
    let mut names = Vec::new();
    for certificate in wanted {
        if !init.dir.join(format!("{}.pem", certificate.file)).exists() {
            names.push(certificate.file);
            ca.certify(certificate, &init.dir)?;
        }
    }
    let dir = init.dir.display();
    if !is_new {
        let names = if names.is_empty() { "none".to_string() } else { names.join(", ") };
        println!("{dir}/cluster.yaml exists; new certificates: {names}");
        return Ok(());
    }
    if config.replicas.is_some() {
        println!(
            "wrote a configuration, certificates and the root token to {dir}. Each replica needs \
             cluster.yaml, ca.pem, {REPLICA}.pem and {REPLICA}.key. Once the replicas are \
             running, create the cluster with `kv bootstrap`"
        );
        return Ok(());
    }
    let addresses: Vec<_> = config.nodes.iter().map(|node| node.http.as_str()).collect();
    print!(
        "Wrote a configuration, certificates and the root token to {dir}.\n\
         Give each machine only cluster.yaml, ca.pem, and the .pem and .key of its own node.\n\
         Keep the other files secret. Then start each node:\n\
         \n\
         \x20 kv serve --config {dir}/cluster.yaml --name {}\n\
         \n\
         Tell the other commands how to reach the cluster:\n\
         \n\
         \x20 export KV_NODES={} KV_CA={dir}/ca.pem KV_TOKEN=$(cat {dir}/root.token)\n\
         \n\
         When all nodes are running, create the cluster (you only do this once):\n\
         \n\
         \x20 kv bootstrap\n\
         \n\
         {API_SERVER}.pem is a client certificate for Kubernetes, with the rights of root.\n\
         The certificates expire in a year. To renew one, delete its two files and run `kv init {dir}`.\n\
         To add a node later, add it to cluster.yaml and run `kv init {dir}` again.\n",
        names.first().unwrap_or(&"node1"),
        addresses.join(",")
    );
    Ok(())
}

fn configuration(init: &Init, root_token_sha256: &str) -> String {
    if let Some(host) = &init.replicas {
        return format!(
            "cluster: {}\n\
             replicas: {{ founders: 3, raft: \"{host}:7101\", http: \"{host}:2379\", metrics: \
             \"{host}:7201\" }}\n\
             listen: 0.0.0.0\n\
             data_directory: /var/lib/kv\n\
             tls: {{ authority: ca.pem, certificate: {REPLICA}.pem, key: {REPLICA}.key, clients: \
             true }}\n\
             root_token_sha256: {root_token_sha256}\n",
            init.cluster
        );
    }
    let mut text = format!("cluster: {}\nnodes:\n", init.cluster);
    for (number, host) in init.hosts.iter().enumerate() {
        // Nodes on the same machine need different ports.
        let before = init.hosts[..number].iter().filter(|other| *other == host).count();
        let raft = 7101 + before;
        let http = 2379 + before;
        let metrics = 7201 + before;
        let id = number + 1;
        let host = host.parse::<Ipv6Addr>().map_or_else(|_| host.clone(), |ip| format!("[{ip}]"));
        let _ = writeln!(
            text,
            "  - {{ name: node{id}, id: {id}, raft: \"{host}:{raft}\", http: \"{host}:{http}\", \
             metrics: \"{host}:{metrics}\" }}"
        );
    }
    text += "tls: { authority: ca.pem, certificate: \"{name}.pem\", key: \"{name}.key\", clients: \
             true }\n";
    text += &format!("root_token_sha256: {root_token_sha256}\n");
    text
}

/// The CA that signs the certificates of nodes and clients.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// The name is made from the key, so that it stays the same when we open the CA again.
    fn params(key: &KeyPair) -> CertificateParams {
        let id = u32::from_be_bytes(key.public_key_raw().last_chunk().copied().unwrap_or_default());
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, format!("kv authority {id:08x}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    /// Opens the CA in a directory, or creates it.
    fn open(dir: &Path) -> Result<Ca, Failure> {
        let file = dir.join("ca.key");
        if file.exists() {
            let key = KeyPair::from_pem(&std::fs::read_to_string(file)?).map_err(failed)?;
            return Ok(Ca { issuer: Issuer::new(Ca::params(&key), key) });
        }
        if dir.join("ca.pem").exists() {
            let dir = dir.display();
            return Err(Failure::usage(format!(
                "{dir} has no ca.key, which is needed to sign certificates; run this where you \
                 keep that file"
            )));
        }
        let key = KeyPair::generate().map_err(failed)?;
        write_new(&file, &key.serialize_pem(), true)?;
        let mut params = Ca::params(&key);
        set_lifetime(&mut params, CA_DAYS);
        let certificate = params.self_signed(&key).map_err(failed)?;
        write_new(&dir.join("ca.pem"), &certificate.pem(), false)?;
        Ok(Ca { issuer: Issuer::new(params, key) })
    }

    /// Issues a certificate, and writes it and its key to `dir`.
    fn certify(&self, wanted: Wanted, dir: &Path) -> Result<(), Failure> {
        let Wanted { file, common_name, hosts } = wanted;
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let mut params = CertificateParams::new(hosts).map_err(failed)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.extended_key_usages = usages;
        // Strict clients, such as Python 3.13, insist on this extension.
        params.use_authority_key_identifier_extension = true;
        set_lifetime(&mut params, CERTIFICATE_DAYS);
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        write_new(&dir.join(format!("{file}.key")), &key.serialize_pem(), true)?;
        write_new(&dir.join(format!("{file}.pem")), &certificate.pem(), false)
    }
}

/// Makes a certificate valid for `days`. We backdate it by a day, in case a clock is behind.
fn set_lifetime(params: &mut CertificateParams, days: u32) {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
    params.not_before = now - DAY;
    params.not_after = now + days * DAY;
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::other(format!("cannot create a certificate: {error}"))
}

/// Creates a file, and fails if it already exists. A secret file is only readable by its owner.
fn write_new(path: &Path, text: &str, is_secret: bool) -> Result<(), Failure> {
    let mode = if is_secret { 0o600 } else { 0o644 };
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| Failure::other(format!("cannot write {}: {error}", path.display())))
}

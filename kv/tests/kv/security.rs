//! Tests certificates, and what happens when permissions change or expire.

use crate::api::{connect, next, put};
use crate::common::{Cluster, TIMEOUT, eventually, node_config, send};
use kv::config::{Config, Tls};
use kv::database::Database;
use kv::proto::etcdserverpb::auth_client::AuthClient;
use kv::proto::etcdserverpb::kv_client::KvClient;
use kv::proto::etcdserverpb::{ChangePasswordRequest, Empty, User, UserRole};
use kv::proto::v3electionpb::LeaderRequest;
use kv::proto::v3electionpb::election_client::ElectionClient;
use kv::proto::v3lockpb::LockRequest;
use kv::proto::v3lockpb::lock_client::LockClient;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;
use test_support::free_address;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

pub(crate) struct Ca {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

impl Ca {
    pub(crate) fn new() -> Ca {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        Ca { issuer }
    }

    /// Writes a node's TLS files, with a certificate that expires at the start of the given year.
    fn write_node(&self, dir: &Path, year: i32) {
        let mut params = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "node");
        params.extended_key_usages = vec![ClientAuth, ServerAuth];
        params.not_after = date_time_ymd(year, 1, 1);
        self.write(dir, &params);
    }

    pub(crate) fn write(&self, dir: &Path, params: &CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        std::fs::write(dir.join("ca.pem"), self.issuer.pem()).unwrap();
        std::fs::write(dir.join("node.pem"), certificate.pem()).unwrap();
        std::fs::write(dir.join("node.key"), key.serialize_pem()).unwrap();
    }

    /// Connects with a user's certificate, or without any.
    pub(crate) fn connect(&self, address: &str, user: Option<&str>) -> Channel {
        let params = user.map(|user| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, user);
            params.extended_key_usages = vec![ClientAuth];
            params
        });
        self.connect_with(address, params)
    }

    fn connect_with(&self, address: &str, params: Option<CertificateParams>) -> Channel {
        let mut tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(self.issuer.pem()));
        if let Some(params) = params {
            let key = KeyPair::generate().unwrap();
            let certificate = params.signed_by(&key, &self.issuer).unwrap();
            tls = tls.identity(Identity::from_pem(certificate.pem(), key.serialize_pem()));
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}")).unwrap();
        endpoint.tls_config(tls).unwrap().connect_lazy()
    }
}

pub(crate) async fn try_put(channel: Channel) -> Result<(), Code> {
    KvClient::new(channel).put(put("a", 0)).await.map(drop).map_err(|status| status.code())
}

fn files_in(dir: &Path) -> Tls {
    Tls {
        authority: dir.join("ca.pem"),
        certificate: dir.join("node.pem"),
        key: dir.join("node.key"),
        clients: true,
        require_client_certificates: true,
        allow_missing_usage: false,
    }
}

/// Starts one node that requires client certificates, with its files in `dir`.
async fn start_with_tls(dir: &Path) -> Cluster {
    Cluster::start_with(1, |config| {
        config.nodes[0].metrics = Some(free_address());
        config.tls = Some(files_in(dir));
    })
    .await
}

#[tokio::test]
async fn a_certificate_is_required_and_names_the_user() {
    let dir = TempDir::new().unwrap();
    let ca = Ca::new();
    ca.write_node(dir.path(), 2200);
    let cluster = start_with_tls(dir.path()).await;
    let user = |name| ca.connect(cluster.address(0), name);
    assert!(try_put(user(None)).await.is_err());
    assert_eq!(try_put(user(Some("ann"))).await, Ok(()));

    let mut auth = AuthClient::new(user(Some("root")));
    auth.user_add(User { name: "root".into(), password: "pear".into(), ..User::default() })
        .await
        .unwrap();
    auth.user_grant_role(UserRole { user: "root".into(), role: "root".into() }).await.unwrap();
    auth.auth_enable(Empty {}).await.unwrap();
    assert_eq!(try_put(user(Some("ann"))).await, Err(Code::PermissionDenied));
    assert_eq!(try_put(user(Some("root"))).await, Ok(()));
    cluster.end().await;
}

#[tokio::test]
async fn a_password_cannot_be_empty() {
    let cluster = Cluster::start_with(1, |_| {}).await;
    let mut auth = AuthClient::new(connect(&cluster, 0).await);
    let empty = User { name: "ann".into(), ..User::default() };
    assert_eq!(auth.user_add(empty).await.unwrap_err().code(), Code::InvalidArgument);
    let user = User { name: "ann".into(), password: "secret".into(), ..User::default() };
    auth.user_add(user).await.unwrap();
    let change = ChangePasswordRequest { name: "ann".into(), ..ChangePasswordRequest::default() };
    assert_eq!(auth.user_change_password(change).await.unwrap_err().code(), Code::InvalidArgument);
    cluster.end().await;
}

#[tokio::test]
async fn a_lock_without_a_lease_is_renewed_after_its_holder_has_lost_the_right_to() {
    let cluster = Cluster::start(1).await;
    let mut holder = LockClient::new(connect(&cluster, 0).await);
    holder.lock(LockRequest { name: "deploy".into(), lease: 0 }).await.unwrap();
    let id = cluster.post(0, "/v3/lease/leases", "{}").await.ok().json()["leases"][0]["ID"].clone();
    let root = json!({ "name": "root", "password": "pear" }).to_string();
    cluster.post(0, "/v3/auth/user/add", &root).await.ok();
    cluster.post(0, "/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#).await.ok();
    cluster.post(0, "/v3/auth/enable", "{}").await.ok();
    let login = cluster.post(0, "/v3/auth/authenticate", &root).await.ok().json();
    let headers = [("authorization", login["token"].as_str().unwrap())];
    let query = json!({ "ID": id }).to_string();
    let mut least = i64::MAX;
    eventually("the node renews the lease", async || {
        let response =
            send(cluster.address(0), "POST", "/v3/lease/timetolive", &headers, &query).await;
        let left: i64 = response.ok().json()["TTL"].as_str().unwrap().parse().unwrap();
        least = least.min(left);
        left > least
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn only_a_server_certificate_identifies_a_node() {
    let dir = TempDir::new().unwrap();
    let ca = Ca::new();
    let mut config = Config::new("test", vec![node_config(1)], dir.path());
    config.tls = Some(files_in(dir.path()));
    // A node holds its own certificate to the same rule as its peers'.
    let counts = async |hosts: &[&str], usages| {
        let hosts: Vec<String> = hosts.iter().map(|host| host.to_string()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.extended_key_usages = usages;
        ca.write(dir.path(), &params);
        let Ok(database) = Database::start(config.clone(), "node1").await else { return false };
        database.halt().await.unwrap();
        true
    };
    assert!(!counts(&["127.0.0.1"], vec![ClientAuth]).await, "it is a client's");
    assert!(!counts(&["127.0.0.1"], Vec::new()).await, "it names no usage");
    assert!(!counts(&[], vec![ClientAuth, ServerAuth]).await, "it names no host");
    assert!(counts(&["127.0.0.1"], vec![ClientAuth, ServerAuth]).await);
}

#[tokio::test]
async fn the_raft_port_refuses_the_certificate_of_a_client() {
    /// The first frame of a peer, as in the library's `docs/formats.md`. Its names are made up.
    const HELLO: &[u8] = b"LRAFT\n\x0b\0\xf4\xff\xbb\x8b\x57\x5e\0\x01\x01\x01x\x01y\x01z\0\0";
    let dir = TempDir::new().unwrap();
    let ca = Ca::new();
    ca.write_node(dir.path(), 2200);
    let raft = free_address();
    let cluster = Cluster::start_with(1, |config| {
        config.nodes[0].raft.clone_from(&raft);
        config.nodes[0].metrics = Some(free_address());
        config.tls = Some(files_in(dir.path()));
    })
    .await;
    let gets_answer = async |usages| {
        let mut params = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
        params.extended_key_usages = usages;
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &ca.issuer).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(ca.issuer.der().clone()).unwrap();
        let tls = ClientConfig::builder_with_provider(default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![certificate.into()],
                key.serialize_der().try_into().unwrap(),
            )
            .unwrap();
        let stream = TcpStream::connect(&raft).await?;
        let name = "127.0.0.1".try_into().unwrap();
        let mut stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await?;
        stream.write_all(HELLO).await?;
        stream.flush().await?;
        stream.read_u8().await
    };
    assert!(gets_answer(vec![ClientAuth]).await.is_err());
    assert!(gets_answer(Vec::new()).await.is_err());
    let as_node = async || gets_answer(vec![ClientAuth, ServerAuth]).await.is_ok();
    eventually("a node gets an answer", as_node).await;
    cluster.end().await;
}

#[tokio::test]
async fn renewed_certificates_are_used_without_a_restart() {
    let dir = TempDir::new().unwrap();
    let old = Ca::new();
    old.write_node(dir.path(), 2200);
    let cluster = start_with_tls(dir.path()).await;
    let years_left = async || {
        let text = send(cluster.monitoring(0), "GET", "/metrics", &[], "").await.text();
        let line = text.lines().find(|it| it.starts_with("little_raft_certificate_seconds_left"));
        let (_, seconds) = line.unwrap().rsplit_once(' ').unwrap();
        seconds.parse::<f64>().unwrap() / 86_400.0 / 365.0
    };
    let before = years_left().await;
    let open = old.connect(cluster.address(0), Some("ann"));
    try_put(open.clone()).await.unwrap();

    // The Raft port refuses a certificate from an unknown CA, and so the client port must not use it.
    let authority = std::fs::read(dir.path().join("ca.pem")).unwrap();
    Ca::new().write_node(dir.path(), 2250);
    std::fs::write(dir.path().join("ca.pem"), authority).unwrap();
    let is_refused = async || {
        let warnings = cluster.database(0).node_status().unwrap().health.warnings;
        warnings.iter().any(|warning| warning.contains("keeps its previous certificate"))
    };
    eventually("the renewal is refused", is_refused).await;
    try_put(old.connect(cluster.address(0), Some("ann"))).await.unwrap();

    let new = Ca::new();
    new.write_node(dir.path(), 2300);
    eventually("the metric follows", async || years_left().await > before + 99.0).await;
    let renewed = new.connect(cluster.address(0), Some("ann"));
    eventually("the client port follows", async || try_put(renewed.clone()).await.is_ok()).await;
    assert!(try_put(old.connect(cluster.address(0), Some("ann"))).await.is_err());
    try_put(open).await.unwrap();
    cluster.end().await;
}

/// Starts a node with a root token, and also returns the token of a user with the root role.
pub(crate) async fn start_with_user() -> (Cluster, String) {
    let root = Some(kv::api::sha256("root"));
    let cluster = Cluster::start_with(1, |config| config.root_token_sha256 = root).await;
    let user = json!({ "name": "ann", "password": "pear" });
    as_root(&cluster, "auth/user/add", &user).await;
    as_root(&cluster, "auth/user/grant", &json!({ "user": "ann", "role": "root" })).await;
    let login = as_root(&cluster, "auth/authenticate", &user).await;
    (cluster, login["token"].as_str().unwrap().to_string())
}

async fn as_root(cluster: &Cluster, path: &str, body: &Value) -> Value {
    let headers = [("authorization", "root")];
    let path = format!("/v3/{path}");
    send(cluster.address(0), "POST", &path, &headers, body.to_string()).await.ok().json()
}

#[tokio::test]
async fn a_stream_ends_when_its_token_is_no_longer_valid() {
    let (cluster, token) = start_with_user().await;
    as_root(&cluster, "election/campaign", &json!({ "name": "ZQ==" })).await;
    let mut request = tonic::Request::new(LeaderRequest { name: "e".into() });
    request.metadata_mut().insert("token", token.parse().unwrap());
    let mut client = ElectionClient::new(connect(&cluster, 0).await);
    let mut leaders = client.observe(request).await.unwrap().into_inner();
    next(&mut leaders).await;
    as_root(&cluster, "auth/user/changepw", &json!({ "name": "ann", "password": "plum" })).await;
    let end = timeout(TIMEOUT, leaders.message()).await.unwrap().unwrap_err();
    assert_eq!(end.code(), Code::Unauthenticated);
    cluster.end().await;
}

#[tokio::test]
async fn a_backup_reveals_no_usable_token_or_password() {
    let (cluster, token) = start_with_user().await;
    let file = cluster.dir.path().join("backup");
    cluster.database(0).backup(file.clone()).await.unwrap();
    let backup = String::from_utf8_lossy(&std::fs::read(file).unwrap()).into_owned();
    let (_, secret) = token.rsplit_once('.').unwrap();
    assert!(!backup.contains(secret) && !backup.contains("pear"));

    let digest = kv::api::sha256(&token);
    let hash = regex::Regex::new(r"\$2b\$10\$.{53}").unwrap().find(&backup).unwrap().as_str();
    assert!(backup.contains(&digest));
    for known in [&digest, hash] {
        let forged = format!("ann.{known}");
        let headers = [("authorization", forged.as_str())];
        send(cluster.address(0), "GET", "/kv/a", &headers, "").await.is(401, "invalid auth token");
        let login = json!({ "name": "ann", "password": known }).to_string();
        cluster.post(0, "/v3/auth/authenticate", &login).await.is(400, "authentication failed");
    }
    cluster.end().await;
}

#[tokio::test]
async fn a_restarted_node_never_serves_with_the_rights_of_an_older_state() {
    let mut cluster = Cluster::start(2).await;
    cluster.put(0, "/kv/secret", "only for root").await.ok();
    let root = json!({ "name": "root", "options": { "no_password": true } }).to_string();
    cluster.post(0, "/v3/auth/user/add", &root).await.ok();
    cluster.post(0, "/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#).await.ok();
    cluster.post(0, "/v3/auth/enable", "{}").await.ok();
    let path = "/kv/secret?consistency=stale";
    assert!(cluster.get(0, path).await.text().contains("user name is empty"));
    // This most likely happens before the next checkpoint.
    cluster.kill(0).await;
    cluster.kill(1).await;
    cluster.run(0).await;
    assert_ne!(cluster.get(0, path).await.status, 200);
    assert_ne!(cluster.get(0, "/cluster/status").await.status, 200);
    cluster.run(1).await;
    eventually("it asks for a user again", async || {
        cluster.get(0, path).await.text().contains("user name is empty")
    })
    .await;
    cluster.end().await;
}

/// Collects the warnings of all tests in this process.
struct Warnings(std::sync::Mutex<String>);

impl log::Log for Warnings {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = format!("{}\n", record.args());
        self.0.lock().unwrap().push_str(&line);
    }

    fn flush(&self) {}
}

#[tokio::test]
async fn a_node_says_why_it_refuses_a_certificate_of_version_1() {
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;
    use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
    static WARNINGS: Warnings = Warnings(std::sync::Mutex::new(String::new()));
    log::set_logger(&WARNINGS).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let dir = TempDir::new().unwrap();
    let ca = Ca::new();
    ca.write_node(dir.path(), 2200);
    let cluster = start_with_tls(dir.path()).await;

    // rcgen only issues version 3, so we change the field. It is checked before the signature.
    let key = KeyPair::generate().unwrap();
    let mut der = CertificateParams::default().signed_by(&key, &ca.issuer).unwrap().der().to_vec();
    let version = der.windows(5).position(|it| it == [0xa0, 3, 2, 1, 2]).unwrap();
    der[version + 4] = 0;
    let provider = Arc::new(default_provider());
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let key = provider.key_provider.load_private_key(key).unwrap();
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![der.into()], key));
    let mut roots = RootCertStore::empty();
    roots.add(ca.issuer.der().clone()).unwrap();
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(identity));
    let stream = TcpStream::connect(cluster.address(0)).await.unwrap();
    let client = stream.local_addr().unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    let _stream = connector.connect("127.0.0.1".try_into().unwrap(), stream).await;

    let warning = format!("{client}: its certificate is not of X.509 version 3");
    let has_warned = move || WARNINGS.0.lock().unwrap().contains(&warning);
    let wait = move || test_support::wait_until("the warning", has_warned);
    tokio::task::spawn_blocking(wait).await.unwrap();
    cluster.end().await;
}

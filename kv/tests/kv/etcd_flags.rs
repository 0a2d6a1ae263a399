//! Starts kv like etcd: first the translation of the flags, and then real processes.

use crate::cli::{Ran, finish, program, run};
use crate::common::processes::Processes;
use crate::common::{TIMEOUT, eventually, send, try_send};
use crate::security::{Ca, try_put};
use kv::config::{ClientTls, Config, Url, id_at};
use kv::etcd::{Flags, Identity, Translation, translate};
use kv::proto::etcdserverpb::auth_client::AuthClient;
use kv::proto::etcdserverpb::cluster_client::ClusterClient;
use kv::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::proto::etcdserverpb::{
    Empty, MemberAddRequest, MemberChange, MemberListRequest, User, UserRole,
};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose};
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use test_support::free_address;
use tonic::transport::Channel;

/// Translates a line as a shell would read it, with the variables in front.
fn translate_with(line: &str, file: &str, known: Option<&Identity>) -> Result<Translation, String> {
    let (variables, words): (Vec<_>, Vec<_>) =
        line.split_whitespace().map(String::from).partition(|word| word.starts_with("ETCD_"));
    let variables = variables.iter().filter_map(|variable| variable.split_once('='));
    let variables = variables.map(|(name, value)| (name.into(), value.into()));
    translate(&Flags::parse(&words, variables, |_| Ok(file.into()))?, known)
}

fn config(line: &str) -> Config {
    translate_with(line, "", None).unwrap().config
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

/// The flags that kubeadm gives to node `own`, when `members` are in the cluster.
fn kubeadm(nodes: &Processes, own: usize, members: &[usize]) -> String {
    let list: Vec<_> =
        members.iter().map(|&it| format!("cp{it}=https://{}", nodes.raft[it])).collect();
    let list = list.join(",");
    let state = if members.len() > 1 { "--initial-cluster-state=existing" } else { "" };
    let http = &nodes.http[own];
    let raft = &nodes.raft[own];
    let local = free_address();
    let metrics = free_address();
    format!(
        "--name=cp{own} --data-dir=data{own} --initial-cluster={list} {state}
         --advertise-client-urls=https://{http} --listen-client-urls=https://{local},https://{http}
         --initial-advertise-peer-urls=https://{raft} --listen-peer-urls=https://{raft}
         --listen-metrics-urls=http://{metrics} --watch-progress-notify-interval=5s
         --cert-file=node.pem --key-file=node.key --trusted-ca-file=ca.pem --client-cert-auth=true
         --peer-cert-file=peer/node.pem --peer-key-file=peer/node.key --peer-client-cert-auth=true
         --peer-trusted-ca-file=peer/ca.pem --feature-gates=InitialCorruptCheck=true
         --snapshot-count=10000"
    )
}

#[test]
fn kubeadms_command_line() {
    let nodes = Processes::prepare(2, "");
    let first = config(&kubeadm(&nodes, 0, &[0]));
    let second = config(&kubeadm(&nodes, 1, &[0, 1]));
    assert!(first.bootstraps && !second.bootstraps);
    let [own, other] = &second.nodes[..] else { panic!("{second:?}") };
    assert_eq!((other.id, other.http.as_str()), (first.nodes[0].id, ""));
    assert_eq!((&own.raft, &own.http), (&nodes.raft[1], &nodes.http[1]));
    assert!(own.listen.http[1].has_tls && !own.listen.metrics[0].has_tls);
    assert_eq!(second.tls.unwrap().authority, Path::new("peer/ca.pem"));
    let clients = ClientTls {
        certificate: "node.pem".into(),
        key: "node.key".into(),
        authority: Some("ca.pem".into()),
        ..ClientTls::default()
    };
    assert_eq!(second.client_tls, Some(clients));
}

#[test]
fn debians_unit_only_sets_variables() {
    let debian = config("ETCD_NAME=host ETCD_DATA_DIR=/var/lib/etcd/default");
    let own = debian.node("host").unwrap();
    assert_eq!(debian.dir_of(own), Path::new("/var/lib/etcd/default/kv"));
    assert_eq!(texts(&own.listen.http), ["http://127.0.0.1:2379"]);
    assert_eq!(texts(&own.client_urls), ["http://localhost:2379"]);
    assert_eq!(own.listen.raft, ["127.0.0.1:2380"]);
    assert_eq!(own.id, 1_590_044_688, "all releases must derive the same ID");
    assert!(debian.bootstraps);
    assert_eq!(config("").data_directory, Path::new("default.etcd"));
}

#[test]
fn the_command_lines_of_compose_files() {
    let single = config(
        "ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000 ETCD_NAME=
         ETCD_QUOTA_BACKEND_BYTES=4294967296 ETCD_ENABLE_V2=true ETCD_VERSION=3.5 ETCD_ON_K8S=no
         -advertise-client-urls=http://etcd:2379 -listen-client-urls http://0.0.0.0:2379",
    );
    assert_eq!((single.history, single.history_revisions), (None, Some(1000)));
    assert_eq!(single.limits.quota_bytes, 4 << 30);
    assert_eq!(single.node("default").unwrap().http, "etcd:2379");

    let member = config(
        "ETCD_INITIAL_CLUSTER=a=http://a:2380,b=http://b:2380,a=http://a:7001,c=http://c:2380
         ETCD_INITIAL_CLUSTER_TOKEN=shop --name b --pre-vote --auto-tls=false --election-timeout 5000
         --initial-advertise-peer-urls http://10.0.0.2:2380 --auto-compaction-retention 2
         --experimental-watch-progress-notify-interval 1m1.5s",
    );
    let addresses: Vec<_> = member.nodes.iter().map(|node| &node.raft).collect();
    assert_eq!(addresses, ["b:2380", "a:2380", "c:2380"]);
    assert_eq!(member.history, Some(Duration::from_hours(2)));
    assert_eq!(member.watch_progress, Duration::from_millis(61_500));
    assert_eq!(member.request_timeout, Duration::from_secs(15));
}

#[test]
fn a_configuration_file_replaces_flags_and_variables() {
    let file = "name: a\nwal-dir:\nproxy: off\nlisten-client-urls: https://0.0.0.0:1\n\
                cipher-suites: [A, B]\nenable-v2: true\nwatch-progress-notify-interval: 2000000000\n\
                client-transport-security: { cert-file: c, key-file: k, auto-tls: false }\n";
    let flags = "--name a --listen-client-urls https://0.0.0.0:1 --cipher-suites A,B
                 --watch-progress-notify-interval 2s --cert-file c --key-file k";
    for line in ["ETCD_CONFIG_FILE=f --data-dir d", "ETCD_DATA_DIR=d --config-file f"] {
        assert_eq!(translate_with(line, file, None).unwrap().config, config(flags));
    }
    for side in ["client", "peer"] {
        let file = format!("{side}-transport-security: {{ allowed-cn: [a] }}");
        assert!(translate_with("--config-file f", &file, None).unwrap_err().contains("allowed-cn"));
    }
}

#[test]
fn what_cannot_be_honoured_is_refused() {
    for (line, culprit) in [
        ("--colour=red", "--colour"),
        ("--name", "--name"),
        ("--name a\x1b[2J", "control characters"),
        ("--advertise-client-urls http://a\x1b[2J:1", "--advertise-client-urls"),
        ("ETCD_NAME=a --name a", "ETCD_NAME"),
        ("ETCD_FORCE_NEW_CLUSTER=1", "--force-new-cluster"),
        ("--auth-token jwt,ttl=10m", "--auth-token"),
        ("--client-crl-file revoked", "--client-crl-file"),
        ("--client-cert-auth=yes", "--client-cert-auth"),
        ("--client-cert-auth", "--listen-client-urls"),
        ("--peer-cert-file c", "--listen-peer-urls"),
        ("--listen-client-urls ,", "--listen-client-urls"),
        ("--listen-client-urls https://a:1", "--cert-file"),
        ("-listen-client-urls https://a:1 -cert-file c -key-file k -client-cert-auth", "-ca-file"),
        ("--initial-advertise-peer-urls https://a:1", "http://localhost:2380"),
        ("--initial-cluster default=https://a:1", "--initial-cluster"),
        ("--initial-cluster a=http://a:1", "--name"),
        ("--initial-cluster default=http://a:1,b=http://A:1", "must be unique"),
        ("--heartbeat-interval 18446744073709551615", "--election-timeout"),
        ("--auto-compaction-retention -1h", "--auto-compaction-retention"),
    ] {
        let error = translate_with(line, "", None).unwrap_err();
        assert!(error.contains(culprit), "{line}: {error}");
    }
}

#[test]
fn a_member_with_several_peer_urls_gets_the_first() {
    let list = "b=http://b:1,a=http://a:1,a=http://a:2,b=http://b:2,c=http://c:1";
    let nodes = config(&format!("--name a --initial-cluster {list}")).nodes;
    assert_eq!(Vec::from_iter(nodes.iter().map(|node| &node.raft)), ["a:1", "b:1", "c:1"]);
}

#[test]
fn a_node_with_data_keeps_its_id_and_its_directory() {
    let line = "--name a --initial-cluster a=http://a:1 --initial-advertise-peer-urls http://ip:1";
    let known = translate_with(line, "", None).unwrap().identity;
    for (line, raft) in [
        (line, "a:1"),
        ("--name renamed --data-dir a.etcd --initial-cluster outdated", "a:1"),
        (&line.replace("ip:1", "moved:1"), "moved:1"),
    ] {
        let config = translate_with(line, "", Some(&known)).unwrap().config;
        let own = &config.nodes[0];
        assert_eq!((own.id, own.raft.as_str()), (id_at("a:1"), raft));
        assert_eq!(config.dir_of(own), Path::new("a.etcd/kv"));
    }
}

#[test]
fn the_documented_configuration_is_valid() {
    let page = run("", &["etcd", "--help"]).out;
    let (_, block) = page.split_once("```yaml\n").unwrap();
    Config::parse(block.trim_end_matches("```\n")).unwrap();
}

fn spawn(nodes: &mut Processes, index: usize, line: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv"));
    command.arg0("/usr/bin/etcd").args(line.split_whitespace()).current_dir(nodes.dir.path());
    nodes.spawn_as_is(index, command);
}

/// Writes certificates from two CAs, neither of which would do for `tls` alone. Returns the clients' CA.
fn write_certificates(dir: &Path) -> Ca {
    let mut params = CertificateParams::new(["127.0.0.1".to_string()]).unwrap();
    fs::create_dir_all(dir.join("peer")).unwrap();
    Ca::new().write(&dir.join("peer"), &params);
    let ca = Ca::new();
    fs::create_dir_all(dir.join("user")).unwrap();
    ca.write(&dir.join("user"), &params);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    ca.write(dir, &params);
    ca
}

fn run_with_tls(nodes: &Processes, line: &str) -> Ran {
    let line = format!("{line} --ca ca.pem --cert user/node.pem --cert-key user/node.key");
    finish(program(&nodes.addresses()).args(line.split(' ')).current_dir(nodes.dir.path()), b"")
}

fn write_etcd_data(nodes: &Processes, index: usize, content: impl AsRef<[u8]>) {
    let dir = nodes.dir.path().join(format!("data{index}/member/snap"));
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("db"), content).unwrap();
}

async fn join(nodes: &mut Processes, through: &Channel, own: usize, members: &[usize]) -> u64 {
    let mut cluster = ClusterClient::new(through.clone());
    let peer_ur_ls = vec![format!("https://{}", nodes.raft[own])];
    let added = cluster.member_add(MemberAddRequest { peer_ur_ls, is_learner: true, id: 0 }).await;
    let id = added.unwrap().into_inner().member.unwrap().id;
    spawn(nodes, own, &kubeadm(nodes, own, members));
    let change = MemberChange { id, ..MemberChange::default() };
    eventually("a promotion", async || cluster.member_promote(change.clone()).await.is_ok()).await;
    id
}

async fn wait_for_three_voters(nodes: &Processes, ca: &Ca) {
    for http in &nodes.http {
        let mut cluster = ClusterClient::new(ca.connect(http, Some("ann")));
        eventually("the node lists all members", async || {
            let list = cluster.member_list(MemberListRequest { linearizable: true }).await;
            let mut voters = list.map(|list| list.into_inner().members).unwrap_or_default();
            voters.retain(|member| !member.is_learner);
            voters.sort_by_key(|member| member.name.clone());
            let urls = voters.into_iter().flat_map(|member| member.client_ur_ls);
            urls.eq(nodes.http.iter().map(|http| format!("https://{http}")))
        })
        .await;
        run_with_tls(nodes, &format!("get fruit --nodes {http}")).prints("apple");
    }
}

#[tokio::test]
async fn the_life_of_a_cluster_under_kubeadm() {
    let nodes = &mut Processes::prepare(3, "");
    let ca = write_certificates(nodes.dir.path());
    let all = [0, 1, 2];
    let lines = all.map(|own| kubeadm(nodes, own, &all[..=own]));
    spawn(nodes, 0, &lines[0]);
    assert_eq!(run_with_tls(nodes, "put fruit apple").code, 0);
    assert!(try_put(ca.connect(&nodes.http[0], None)).await.is_err());
    let first = ca.connect(&nodes.http[0], Some("ann"));
    let id = join(nodes, &first, 1, &[0, 1]).await;
    join(nodes, &first, 2, &all).await;

    // A member loses its disk, and is replaced.
    let removal = MemberChange { id, ..MemberChange::default() };
    nodes.kill(1);
    ClusterClient::new(first.clone()).member_remove(removal).await.unwrap();
    fs::remove_dir_all(nodes.dir.path().join("data1")).unwrap();
    join(nodes, &first, 1, &all).await;

    // All restart, two of them with outdated lists.
    for own in all {
        nodes.kill(own);
        spawn(nodes, own, &lines[own]);
    }
    wait_for_three_voters(nodes, &ca).await;

    // The same command lines find etcd's data instead of their own.
    assert_eq!(run_with_tls(nodes, "backup saved").code, 0);
    for own in all {
        nodes.kill(own);
        fs::remove_dir_all(nodes.dir.path().join(format!("data{own}"))).unwrap();
        write_etcd_data(nodes, own, "old");
    }
    for own in all {
        if own == 2 {
            run_with_tls(nodes, "bootstrap --from saved").fails(2, "would lack a member");
        }
        spawn(nodes, own, &lines[own]);
        run_with_tls(nodes, &format!("bootstrap --nodes {}", nodes.http[own])).fails(1, "--from");
    }
    let restored = run_with_tls(nodes, "bootstrap --from saved");
    assert_eq!(restored.code, 0, "{restored:?}");
    wait_for_three_voters(nodes, &ca).await;

    // All get new peer addresses.
    for own in all {
        nodes.kill(own);
        nodes.raft[own] = free_address();
    }
    assert_eq!(run_with_tls(nodes, "recover data0/kv data2/kv moved").code, 0);
    for own in all {
        fs::remove_dir_all(nodes.dir.path().join(format!("data{own}"))).unwrap();
        spawn(nodes, own, &kubeadm(nodes, own, &all));
    }
    eventually("a restore", async || run_with_tls(nodes, "bootstrap --from moved").code == 0).await;
    wait_for_three_voters(nodes, &ca).await;
}

#[tokio::test]
async fn an_outdated_snapshot_is_refused_and_the_gateway_can_be_turned_off() {
    let source = Processes::start(1, "").await;
    let nodes = &mut Processes::prepare(1, "");
    let dir = nodes.dir.path().to_path_buf();
    let mut maintenance = MaintenanceClient::new(
        Channel::from_shared(format!("http://{}", source.http[0])).unwrap().connect_lazy(),
    );
    for fruit in ["apple", "pear"] {
        send(&source.http[0], "PUT", "/kv/fruit", &[], fruit).await.ok();
        let mut pieces = maintenance.snapshot(Empty {}).await.unwrap().into_inner();
        let mut snapshot = Vec::new();
        while let Some(piece) = pieces.message().await.unwrap() {
            snapshot.extend(piece.blob);
        }
        fs::write(dir.join(fruit), &snapshot).unwrap();
        write_etcd_data(nodes, 0, &snapshot[..snapshot.len() - 32]);
    }
    let http = nodes.http[0].clone();
    let line = format!(
        "--data-dir data0 --listen-client-urls http://{http} --enable-grpc-gateway=false
         --listen-peer-urls http://{0} --initial-advertise-peer-urls http://{0}",
        nodes.raft[0]
    );
    spawn(nodes, 0, &line);
    wait_for_advice(&http).await;
    let restore = |name| run(&http, &["bootstrap", "--from", dir.join(name).to_str().unwrap()]);
    assert_ne!(restore("apple").code, 0);
    assert_eq!(restore("pear").code, 0);
    run(&http, &["get", "fruit"]).prints("pear");
    assert_eq!(send(&http, "GET", "/kv/fruit", &[], "").await.status, 404);
}

#[tokio::test]
async fn a_script_can_restore_with_etcds_own_tool_again_and_again() {
    // Since etcd 3.6, only `etcdutl` can do this.
    let has_tool = |tool: &&str| Command::new(tool).arg("version").output().is_ok();
    let Some(tool) = ["etcdutl", "etcdctl"].into_iter().find(has_tool) else {
        return test_support::skip("etcdctl is not installed");
    };
    let source = Processes::start(1, "").await;
    send(&source.http[0], "PUT", "/kv/fruit", &[], "apple").await.ok();
    let nodes = &mut Processes::prepare(2, "");
    let dir = nodes.dir.path().to_path_buf();
    let run_tool = |tool: &str, line: String| {
        let ran = finish(Command::new(tool).args(line.split_whitespace()).current_dir(&dir), b"");
        assert_eq!(ran.code, 0, "{ran:?}");
    };
    run_tool("etcdctl", format!("--endpoints {} snapshot save saved", source.http[0]));
    let list = format!("m0=http://{},m1=http://{}", nodes.raft[0], nodes.raft[1]);
    let identities = [0, 1].map(|own| {
        let peer = &nodes.raft[own];
        format!(
            "--name m{own} --initial-cluster {list} --initial-advertise-peer-urls http://{peer}"
        )
    });
    let lines = [0, 1].map(|own| {
        format!(
            "{} --data-dir data{own} --listen-peer-urls http://{} --listen-client-urls http://{}",
            identities[own], nodes.raft[own], nodes.http[own]
        )
    });
    for _ in 0..2 {
        for (own, identity) in identities.iter().enumerate() {
            nodes.kill(own);
            // Some scripts only replace `member`, and so leave our own data behind.
            run_tool(tool, format!("snapshot restore saved --data-dir new{own} {identity}"));
            let member = dir.join(format!("data{own}/member"));
            fs::create_dir_all(&member).unwrap();
            fs::remove_dir_all(&member).unwrap();
            fs::rename(dir.join(format!("new{own}/member")), member).unwrap();
            fs::remove_dir(dir.join(format!("new{own}"))).unwrap();
        }
        spawn(nodes, 0, &lines[0]);
        run(&nodes.http[0], &["bootstrap"]).fails(1, "is restoring");
        spawn(nodes, 1, &lines[1]);
        run(&nodes.http[1], &["get", "fruit"]).prints("apple");
        assert_eq!(run(&nodes.http[0], &["put", "fruit", "pear"]).code, 0);
        // A restart is no restore.
        (0..2).for_each(|own| nodes.kill(own));
        (0..2).for_each(|own| spawn(nodes, own, &lines[own]));
        run(&nodes.http[0], &["get", "fruit"]).prints("pear");
    }
}

#[tokio::test]
async fn a_test_fixture_can_leave_all_ports_to_the_system() {
    const ANY: &str = "http://127.0.0.1:0";
    let nodes = &mut Processes::prepare(1, "");
    let line = format!(
        "--listen-client-urls {ANY} --listen-peer-urls {ANY} --initial-advertise-peer-urls {ANY}"
    );
    let banner = regex::Regex::new(r"serves clients at http://(\S+)/").unwrap();
    for (start, command) in [&["put", "fruit", "apple"][..], &["get", "fruit"]].iter().enumerate() {
        spawn(nodes, 0, &line);
        let is_ready = async || nodes.logs().matches("ready to serve client").count() > start;
        eventually("etcd's line about being ready", is_ready).await;
        let logs = nodes.logs();
        let address = &banner.captures_iter(&logs).last().unwrap()[1];
        assert_eq!(run(address, command).code, 0);
        nodes.kill(0);
    }
}

#[tokio::test]
async fn a_lone_member_may_advertise_all_interfaces() {
    let nodes = &mut Processes::prepare(1, "");
    let peer = format!("http://{}", nodes.raft[0].replace("127.0.0.1", "0.0.0.0"));
    let line = format!(
        "--name s1 --initial-cluster s1={peer} --initial-advertise-peer-urls {peer}
         --listen-peer-urls {peer} --listen-client-urls http://{}",
        nodes.http[0]
    );
    spawn(nodes, 0, &line);
    assert_eq!(run(&nodes.http[0], &["put", "fruit", "apple"]).code, 0, "{}", nodes.logs());
    assert!(run(&nodes.http[0], &["members"]).out.contains("s1"));
}

/// Starts the member `own` of a cluster that lists the first two nodes.
fn spawn_with_token(nodes: &mut Processes, own: usize, token: &str, state: &str) {
    let Processes { raft, http, .. } = &*nodes;
    let line = format!(
        "--name n{own} --initial-cluster n0=http://{},n1=http://{} --listen-peer-urls http://{}
         --listen-client-urls http://{} --initial-cluster-token={token}
         --initial-cluster-state {state}",
        raft[0], raft[1], raft[own], http[own]
    );
    nodes.kill(own);
    spawn(nodes, own, &line);
}

#[tokio::test]
async fn only_nodes_with_the_same_token_create_a_cluster() {
    let nodes = &mut Processes::prepare(2, "");
    spawn_with_token(nodes, 0, "staging", "new");
    for state in ["existing", "new"] {
        spawn_with_token(nodes, 1, "production", state);
        eventually("the first node gives up on the second", async || {
            let response = try_send(&nodes.http[0], "GET", "/readyz", &[], "", TIMEOUT).await;
            response.is_ok_and(|it| it.text().contains("another --initial-cluster-token"))
        })
        .await;
    }
    spawn_with_token(nodes, 1, "staging", "new");
    nodes.wait_until_writable(1).await;

    // As in etcd, the token means nothing once the cluster exists.
    spawn_with_token(nodes, 1, "production", "new");
    nodes.wait_until_writable(1).await;
}

async fn wait_for_advice(http: &str) {
    eventually("the node asks for a snapshot", async || {
        let response = try_send(http, "GET", "/readyz", &[], "", TIMEOUT).await;
        response.is_ok_and(|it| it.status == 503 && it.text().contains("`kv bootstrap --from"))
    })
    .await;
}

#[tokio::test]
async fn etcds_data_is_never_passed_over() {
    let source = Processes::start(1, "").await;
    send(&source.http[0], "PUT", "/kv/fruit", &[], "apple").await.ok();
    let backup = source.dir.path().join("saved");
    let backup = backup.to_str().unwrap();
    assert_eq!(run(&source.http[0], &["backup", backup]).code, 0);

    let nodes = &mut Processes::prepare(2, "");
    let list = format!("m0=http://{},m1=http://{}", nodes.raft[0], nodes.raft[1]);
    let lines = [0, 1].map(|own| {
        let peers = format!("http://{},http://{}", free_address(), nodes.raft[own]);
        format!(
            "--name m{own} --data-dir data{own} --initial-cluster {list} --listen-peer-urls {peers}
             --listen-client-urls http://{}",
            nodes.http[own]
        )
    });
    write_etcd_data(nodes, 0, "old");
    // A mistaken address at the first start must not tie the directory to the wrong ID.
    spawn(nodes, 0, &lines[0].replace(&nodes.raft[0], &free_address()));
    wait_for_advice(&nodes.http[0]).await;
    nodes.kill(0);

    // The initial member without etcd's data does not create an empty cluster either.
    spawn(nodes, 0, &lines[0]);
    spawn(nodes, 1, &lines[1]);
    wait_for_advice(&nodes.http[1]).await;
    run(&nodes.http[1], &["bootstrap"]).fails(1, "--from");
    assert_eq!(run(&nodes.http[1], &["bootstrap", "--from", backup]).code, 0);
    nodes.kill(0);
    spawn(nodes, 0, &lines[0]);
    run(&nodes.http[0], &["get", "fruit"]).prints("apple");
    let member = nodes.dir.path().join("data0/member");
    assert_eq!(fs::read(member.join("snap/db")).unwrap(), b"old");

    // etcd runs again, so the operator has to choose.
    nodes.kill(0);
    write_etcd_data(nodes, 0, "new");
    spawn(nodes, 0, &lines[0]);
    assert_eq!(nodes.wait(0), Some(5));
    fs::remove_dir_all(member).unwrap();
    spawn(nodes, 0, &lines[0]);
    run(&nodes.http[0], &["get", "fruit"]).prints("apple");
}

#[tokio::test]
async fn the_tls_flags_are_enforced_and_their_files_reloaded() {
    const SUITE: &str = "--cipher-suites TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    let nodes = &mut Processes::prepare(2, "");
    let dir = nodes.dir.path().to_path_buf();
    let ca = write_certificates(&dir);
    for (own, flags) in
        [SUITE, "--tls-min-version TLS1.3 --client-cert-auth=false"].iter().enumerate()
    {
        spawn(nodes, own, &format!("{} {flags}", kubeadm(nodes, own, &[own])));
    }
    for (own, names_user) in [(0, true), (1, false)] {
        let root = ca.connect(&nodes.http[own], Some("root"));
        eventually("the node serves", async || try_put(root.clone()).await.is_ok()).await;
        assert!(try_put(ca.connect(&nodes.http[own], None)).await.is_err());
        let mut auth = AuthClient::new(root.clone());
        auth.user_add(User { name: "root".into(), password: "pear".into(), ..User::default() })
            .await
            .unwrap();
        auth.user_grant_role(UserRole { user: "root".into(), role: "root".into() }).await.unwrap();
        auth.auth_enable(Empty {}).await.unwrap();
        assert_eq!(try_put(root).await.is_ok(), names_user);
    }
    // On macOS, the program of this name is LibreSSL.
    let version = Command::new("openssl").arg("version").output();
    if !version.is_ok_and(|version| version.stdout.starts_with(b"OpenSSL")) {
        return test_support::skip("OpenSSL is not installed");
    }
    let speaks_tls12 = |address: &str, who: &str, cipher: &str| {
        let files = format!("-cert {who}/node.pem -key {who}/node.key");
        let line = format!("s_client -tls1_2 -connect {address} -cipher {cipher} {files}");
        finish(Command::new("openssl").args(line.split(' ')).current_dir(&dir), b"").code == 0
    };
    assert!(speaks_tls12(&nodes.http[0], "user", "CHACHA20"));
    assert!(!speaks_tls12(&nodes.http[0], "user", "AESGCM"));
    assert!(!speaks_tls12(&nodes.http[1], "user", "CHACHA20"));
    assert!(!speaks_tls12(&nodes.raft[1], "peer", "CHACHA20"));

    let renewed = write_certificates(&dir).connect(&nodes.http[0], Some("root"));
    eventually("the new files are in use", async || try_put(renewed.clone()).await.is_ok()).await;
}

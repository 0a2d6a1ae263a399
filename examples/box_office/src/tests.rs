use crate::show::{Command, Show};
use little_raft_testkit::TestCluster;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn buy(order: &str) -> Command {
    Command::Buy { order: order.into() }
}

#[test]
fn no_seat_is_sold_twice() -> Result<()> {
    let mut cluster = TestCluster::of(Show::new(2), 3);
    assert_eq!(cluster.submit(buy("ann"))?, Some(1));
    cluster.partition([cluster.wait_for_leader()?]);
    assert_eq!(cluster.submit(buy("bo"))?, Some(2));
    cluster.heal();
    cluster.restart_all();
    assert_eq!(cluster.submit(buy("cy"))?, None);
    cluster.wait_until_converged(|show| show.sold.clone())?;
    Ok(())
}

#[should_panic = "has two seats"]
#[test]
fn a_customer_who_retries_gets_one_seat() {
    use little_raft_testkit::{simulate, unique_id};

    simulate(Show::new(1000))
        .client(|replica| {
            let customer = unique_id();
            for attempt in 1..=5 {
                if replica.submit(buy(&format!("{customer}/{attempt}"))).wait().is_ok() {
                    break;
                }
            }
        })
        .invariant(|show| {
            let mut customers = std::collections::BTreeSet::new();
            for customer in show.sold.keys().filter_map(|order| order.split('/').next()) {
                assert!(customers.insert(customer), "customer {customer} has two seats");
            }
        })
        .run();
}

#[test]
fn each_show_has_a_group_of_its_own() -> Result<()> {
    use little_raft_cluster::{Config, Host};

    let dir = tempfile::tempdir()?;
    let host = Host::open(&dir, "box-office", "127.0.0.1:0")?;
    let config = Config::new([host.address()]);
    let matinee = host.start("matinee", config.clone(), Show::new(0))?;
    let evening = host.start("evening", config, Show::new(80))?;
    matinee.bootstrap()?;
    evening.bootstrap()?;
    assert_eq!(matinee.submit(buy("ann")).wait()?, None);
    drop(matinee);
    host.erase("matinee")?;
    assert_eq!(evening.submit(buy("ann")).wait()?, Some(1));
    Ok(())
}

#[expect(dead_code, reason = "it takes Kubernetes to run this, so we only compile it")]
fn run_in_a_pod() -> Result<()> {
    use little_raft_admin::Admin;
    use little_raft_cluster::transport::Transport;
    use little_raft_cluster::{Config, Host};

    let address = format!("{}.office:7000", std::env::var("HOSTNAME")?);
    let host = Host::open_with("/data", "box-office", &address, Transport::tcp_at("0.0.0.0:7000"))?;
    let admin = Admin::open(host)?;
    admin.stop_on_signal()?;
    admin.serve_metrics("0.0.0.0:9000")?;
    let seeds = (0..3).map(|number| format!("office-{number}.office:7000"));
    let config = Config::new(seeds).consenting().joining();
    let replica = admin.start("show", config, Show::new(80))?;
    replica.wait_until_stopped()?;
    Ok(())
}

#[test]
fn the_next_release_reads_the_data_of_this_one_and_can_be_rolled_back() -> Result<()> {
    use little_raft_cluster::{Config, Handle, Host, State, backup};

    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct NextShow {
        #[serde(rename = "seats")]
        capacity: usize,
        sold: std::collections::BTreeMap<String, usize>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        waiting_list: Vec<String>,
    }

    impl State for NextShow {
        type Command = String;
        type Outcome = ();

        fn apply(&mut self, name: String) {
            self.waiting_list.push(name);
        }
    }

    let dir = tempfile::tempdir()?;
    let old_backup = dir.path().join("backup");
    backup::write(&old_backup, &Show::new(80))?;

    let show = backup::read_exactly::<NextShow>(&old_backup)?;
    assert_eq!(show.capacity, 80);

    backup::write(dir.path().join("next"), &show)?;
    assert!(backup::read::<Show>(dir.path().join("next")).is_ok());

    fn join_waiting_list(replica: &Handle<NextShow>, name: String) -> Result<()> {
        if replica.read(|show| show.waiting_list.is_empty()).wait()? {
            replica.wait_for_release(2).wait()?;
        }
        Ok(replica.submit(name).wait()?)
    }

    let host = Host::open(dir.path().join("data"), "test", "127.0.0.1:0")?;
    let mut config = Config::new([host.address()]).bootstrapping();
    config.release = 2;
    let replica = host.start("show", config, show)?;
    join_waiting_list(&replica, "ann".into())?;
    assert_eq!(replica.read(|show| show.waiting_list.clone()).wait()?, ["ann"]);
    Ok(())
}

#[test]
fn a_persistent_map_can_take_the_place_of_a_plain_one() -> Result<()> {
    use little_raft_cluster::State;
    use little_raft_cluster::backup;
    use little_raft_testkit::TestCluster;

    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Stadium {
        seats: usize,
        sold: imbl::OrdMap<String, usize>,
    }

    impl State for Stadium {
        type Command = String;
        type Outcome = ();

        const CLONES_ARE_INDEPENDENT: bool = true;

        fn apply(&mut self, order: String) {
            self.sold.insert(order, self.sold.len() + 1);
        }
    }

    let dir = tempfile::tempdir()?;
    let backup = dir.path().join("backup");
    let mut show = Show::new(80);
    show.apply(buy("ann"));
    backup::write(&backup, &show)?;
    let cluster = TestCluster::of(backup::read_exactly::<Stadium>(&backup)?, 3);
    cluster.submit("bo".into())?;
    assert_eq!(cluster.read(|stadium| stadium.sold.len())?, 2);
    Ok(())
}

/// `docs/sizing.md` warns of this difference.
#[test]
fn imbl_replaces_an_equal_key_where_std_keeps_it() {
    let [old, new] = ["ann", "ann"].map(std::sync::Arc::<str>::from);
    let mut in_std = std::collections::BTreeMap::from([(old.clone(), 1)]);
    let mut in_imbl = imbl::OrdMap::unit(old.clone(), 1);
    in_std.insert(new.clone(), 2);
    in_imbl.insert(new.clone(), 2);
    assert!(std::sync::Arc::ptr_eq(in_std.keys().next().unwrap(), &old));
    assert!(std::sync::Arc::ptr_eq(in_imbl.keys().next().unwrap(), &new));
}

#[test]
fn these_orders_compute_what_they_did_in_the_previous_release() -> Result<()> {
    use little_raft_cluster::{State, backup};

    let mut show = Show::new(3);
    for order in ["cy", "ann", "cy", "bo", "dee"] {
        show.apply(buy(order));
    }
    let file = "tests/computed.backup";
    if std::env::var_os("PIN").is_some() {
        backup::write(file, &show)?;
    }
    let pinned = backup::read_exactly::<Show>(file)?;
    assert_eq!(format!("{:?}", show.sold), format!("{:?}", pinned.sold));
    Ok(())
}

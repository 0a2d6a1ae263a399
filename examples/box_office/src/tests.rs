use crate::show::{Command, Show};
use little_raft_cluster::TestCluster;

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

#[test]
fn each_show_has_a_group_of_its_own() -> Result<()> {
    use little_raft_cluster::{ClusterID, Config, Host, create};

    let dir = tempfile::tempdir()?;
    create(&dir, ClusterID::random(), 1)?;
    let host = Host::open(&dir, [(1, "127.0.0.1:0")])?;
    let matinee = host.start("matinee", Config::new([1]), Show::new(0))?;
    let evening = host.start("evening", Config::new([1]), Show::new(80))?;
    assert_eq!(matinee.submit(buy("ann")).wait()?, None);
    assert_eq!(evening.submit(buy("ann")).wait()?, Some(1));
    Ok(())
}

#[test]
fn the_next_release_reads_the_data_of_this_one() -> Result<()> {
    use little_raft_cluster::{State, read_backup, write_backup};

    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct NextShow {
        #[serde(rename = "seats")]
        capacity: usize,
        sold: std::collections::BTreeMap<String, usize>,
        #[serde(default)]
        waiting_list: Vec<String>,
    }

    impl State for NextShow {
        type Command = ();
        type Outcome = ();

        fn apply(&mut self, (): ()) {}
    }

    let dir = tempfile::tempdir()?;
    write_backup(dir.path().join("backup"), &Show::new(80))?;
    assert_eq!(read_backup::<NextShow>(dir.path().join("backup"))?.capacity, 80);
    Ok(())
}

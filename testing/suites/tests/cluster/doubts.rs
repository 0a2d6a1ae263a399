//! States that a snapshot or a digest would get wrong.

use crate::support::*;
use little_raft_cluster::store::Scan;
use little_raft_cluster::{
    Batch, Error, Handle, SnapshotWriter, State, Store, StoreResult, backup,
};
use little_raft_codec::{CodecError, decode, digests_in_order, encode_snapshot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Bank<T> {
    accounts: T,
}

/// A new version of a dependency, which reads the same bytes as another value.
#[derive(Clone, Default, Serialize)]
struct Misread<T>(T);

trait Misreading {
    fn misread(self) -> Self;
}

impl<'de, T: Deserialize<'de> + Misreading> Deserialize<'de> for Misread<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Misread<T>, D::Error> {
        Ok(Misread(T::deserialize(from)?.misread()))
    }
}

macro_rules! misreadings {
    ($($type:ty: $misread:expr;)*) => {$(
        impl Misreading for $type {
            fn misread(self) -> $type {
                let misread: fn($type) -> $type = $misread;
                misread(self)
            }
        }
    )*};
}

misreadings! {
    u64: |number| 2 * number;
    f64: |number| f64::from(number as f32);
    String: |text| text.to_lowercase();
    Option<u8>: |number| number.filter(|it| *it != 0);
    Vec<u8>: |bytes| bytes[1..].to_vec();
    (u8, u8): |(one, other)| (other, one);
    BTreeMap<u8, u8>: |map| map.keys().copied().zip(map.values().rev().copied()).collect();
    Vec<Result<u8, u8>>: |list| list.into_iter().map(|it| it.map_or_else(Ok, Err)).collect();
    Box<str>: |text| text.chars().rev().collect::<String>().into();
    Vec<u32>: |list| list.into_iter().rev().collect();
    VecDeque<u8>: |list| list.into_iter().rev().collect();
    Vec<Vec<u8>>: |lists| lists.concat().rchunks(2).rev().map(Vec::from).collect();
    Vec<(u8, u8)>: |rows| vec![(rows[0].0, rows[1].1), (rows[1].0, rows[0].1)];
}

fn load_as<V: Serialize + DeserializeOwned>(
    value: &(impl Serialize + DeserializeOwned), unchecked: &[&str],
) -> Result<V, CodecError> {
    decode(&encode_snapshot(value, unchecked)?.bytes, unchecked)
}

#[track_caller]
fn assert_refused<T: Misreading + Serialize + DeserializeOwned>(accounts: T) {
    let bank = Bank { accounts };
    let error = load_as::<Bank<Misread<T>>>(&bank, &[]).err().unwrap();
    assert!(error.to_string().contains("`accounts`"), "{error}");
    assert!(load_as::<Bank<Misread<T>>>(&bank, &["accounts"]).is_ok());
}

#[test]
fn a_snapshot_that_loads_as_another_value_is_refused() {
    assert_refused(21_u64);
    assert_refused(0.1);
    assert_refused(String::from("Ann"));
    assert_refused(Some(0));
    assert_refused(vec![0_u8, 1]);
    assert_refused((1, 2));
    assert_refused(BTreeMap::from([(1, 10), (2, 20)]));
    assert_refused(vec![Ok(1), Err(2)]);
}

#[test]
fn a_snapshot_that_loads_in_another_order_is_refused() {
    assert_refused(Box::<str>::from("12.50"));
    assert_refused(vec![1_u32, 2]);
    assert_refused(VecDeque::from([1_u8, 2]));
    assert_refused(vec![vec![1_u8, 2], vec![3]]);
    assert_refused(vec![(1, 2), (3, 4)]);
}

#[test]
fn a_set_that_is_written_as_a_list_or_a_string_may_load_in_any_order() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Vec<char>", into = "Vec<char>")]
    struct AsList(HashSet<char>);
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "String", into = "String")]
    struct AsText(HashSet<char>);
    /// Its order is always the same after a load, but not the one that it was written in.
    #[derive(Serialize)]
    struct Sorted(Vec<u8>);

    impl From<Vec<char>> for AsList {
        fn from(list: Vec<char>) -> AsList {
            AsList(list.into_iter().collect())
        }
    }
    impl From<AsList> for Vec<char> {
        fn from(set: AsList) -> Vec<char> {
            set.0.into_iter().collect()
        }
    }
    impl From<String> for AsText {
        fn from(text: String) -> AsText {
            AsText(text.chars().collect())
        }
    }
    impl From<AsText> for String {
        fn from(set: AsText) -> String {
            set.0.into_iter().collect()
        }
    }
    impl<'de> Deserialize<'de> for Sorted {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Sorted, D::Error> {
            Ok(Sorted(Vec::from_iter(BTreeSet::deserialize(from)?)))
        }
    }

    for round in 0..200 {
        let set = || HashSet::from_iter(('a'..='z').take(2 + round % 3));
        load_as::<AsList>(&AsList(set()), &[]).unwrap();
        load_as::<Bank<AsText>>(&Bank { accounts: AsText(set()) }, &[]).unwrap();
    }
    load_as::<Sorted>(&Sorted(vec![2, 1]), &[]).unwrap();
    let names = vec!["b".to_string(), "a".to_string()];
    load_as::<Bank<BTreeSet<String>>>(&Bank { accounts: names }, &[]).unwrap();
}

#[test]
fn a_seal_allows_the_documented_changes_of_a_type() {
    #[derive(Serialize, Deserialize)]
    struct Old {
        number: u32,
        note: Option<String>,
        tags: Vec<u8>,
        set: HashSet<u32>,
    }
    #[derive(Serialize, Deserialize)]
    struct New {
        set: HashSet<u64>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<u16>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        number: Option<u64>,
        #[serde(default = "rand::random")]
        added: u64,
    }
    let old = |number: u32| Old {
        number,
        note: (number > 1).then(|| "note".into()),
        tags: (0..number as u8).collect(),
        set: (0..number).collect(),
    };
    let all = BTreeMap::from_iter((0..9).map(|number| (number, old(number))));
    load_as::<BTreeMap<u64, New>>(&all, &[]).unwrap();
}

impl<T> State for Bank<T>
where
    T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    type Command = T;
    type Outcome = ();

    fn apply(&mut self, accounts: T) {
        self.accounts = accounts;
    }
}

#[test]
fn a_sole_voter_refuses_a_snapshot_or_a_backup_that_it_would_misread() {
    let disks = Disks::new(1, 0).calm();
    let [old] = disks.bootstrap::<Bank<u64>, 1>();
    old.submit(21).wait().unwrap();
    let file = disks.dir(1).with_extension("backup");
    old.write_backup(&file).unwrap();
    drop(old);
    let error = backup::read::<Bank<Misread<u64>>>(&file).err().unwrap();
    assert!(error.to_string().contains("`accounts`"), "{error}");
    let new = disks.start::<Bank<Misread<u64>>>(1);
    assert!(matches!(new.read(|_| ()).wait(), Err(Error::Outdated(_))));
    drop(new);
    assert_eq!(disks.start::<Bank<u64>>(1).read(|bank| bank.accounts).wait(), Ok(21));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Invoice {
    Open { amount: u64 },
    Paid { amount: u64, receipt: u64 },
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Invoices {
    all: Vec<Invoice>,
}

impl State for Invoices {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, receipt: u64) {
        self.all.push(Invoice::Paid { amount: 5, receipt });
    }
}

#[test]
fn a_snapshot_that_would_drop_a_field_is_refused_and_the_log_keeps_the_data() {
    let disks = Disks::new(1, 0).calm();
    let [replica] = disks.bootstrap::<Invoices, 1>();
    replica.submit(7).wait().unwrap();
    assert_eq!(replica.snapshot().wait(), Err(Error::SnapshotFailed));
    assert!(replica.health().snapshot_error.unwrap().contains("`all.receipt`"));
    assert!(replica.stop().is_err());
    drop(replica);
    let invoices = disks.start::<Invoices>(1).read(Invoices::clone).wait().unwrap();
    assert_eq!(invoices.all, [Invoice::Paid { amount: 5, receipt: 7 }]);
    assert!(encode_snapshot(&invoices, &["other"]).is_err());
    assert!(encode_snapshot(&invoices, &["all.receipt"]).is_ok());

    #[derive(Serialize, Deserialize)]
    struct Forgetful {
        #[serde(skip_deserializing)]
        count: u64,
    }
    assert!(encode_snapshot(&Forgetful { count: 1 }, &[]).is_err());
}

#[test]
fn a_list_that_becomes_a_set_leaves_the_order_of_other_fields_checked() {
    #[derive(Serialize, Deserialize)]
    struct Shop<Tags, Queue> {
        tags: Tags,
        queue: Queue,
    }
    let old = Shop { tags: vec![2_u32, 1], queue: vec![1_u32, 2, 3] };
    load_as::<Shop<BTreeSet<u32>, Vec<u32>>>(&old, &[]).unwrap();
    let error = load_as::<Shop<BTreeSet<u32>, Misread<Vec<u32>>>>(&old, &[]).err().unwrap();
    assert!(error.to_string().contains("`queue` in another order"), "{error}");
}

macro_rules! comments {
    ($($module:ident: $text:ty, $replies:ty;)*) => {$(
        mod $module {
            use super::*;

            #[derive(Serialize, Deserialize)]
            pub(super) struct Comment {
                text: $text,
                replies: $replies,
            }
        }
    )*};
}

comments! {
    plain: String, Vec<Comment>;
    shared: Arc<str>, Vec<Arc<Comment>>;
    linked: Box<str>, std::collections::LinkedList<Comment>;
    misread: Misread<String>, Vec<Comment>;
}

fn forum<V: DeserializeOwned>(levels: usize) -> Bank<BTreeMap<u8, V>> {
    let mut replies = json!([]);
    for level in 0..levels {
        let comment = |name| json!({"text": format!("{name} {level}"), "replies": replies});
        replies = json!([comment("Ann"), comment("Bob")]);
    }
    serde_json::from_value(json!({"accounts": {"1": replies[0], "2": replies[1]}})).unwrap()
}

#[test]
fn another_pointer_or_container_around_the_same_tree_passes_the_seal_and_the_check() {
    fn assert_same<Old, New>(levels: usize)
    where
        Old: Serialize + DeserializeOwned,
        New: Serialize + DeserializeOwned,
    {
        let old = forum::<Old>(levels);
        let new: Bank<BTreeMap<u8, New>> = load_as(&old, &[]).unwrap();
        load_as::<Bank<BTreeMap<u8, Old>>>(&new, &[]).unwrap();
        let ours = digests_in_order(&new, &[]).unwrap();
        for (key, theirs) in digests_in_order(&old, &[]).unwrap() {
            assert!(ours.get(&key).is_none_or(|ours| *ours == theirs), "{key}");
        }
    }
    for levels in 1..=4 {
        assert_same::<plain::Comment, Arc<plain::Comment>>(levels);
        assert_same::<plain::Comment, shared::Comment>(levels);
        assert_same::<plain::Comment, linked::Comment>(levels);
        assert_same::<Box<shared::Comment>, linked::Comment>(levels);
        let old = forum::<plain::Comment>(levels);
        assert!(load_as::<Bank<BTreeMap<u8, Arc<misread::Comment>>>>(&old, &[]).is_err());
    }
}

#[test]
fn a_tree_may_change_its_pointer_beside_a_new_field_with_the_same_name() {
    #[derive(Serialize, Deserialize)]
    struct Next {
        accounts: BTreeMap<u8, Arc<plain::Comment>>,
        #[serde(default = "rand::random")]
        text: u64,
    }
    load_as::<Next>(&forum::<plain::Comment>(3), &[]).unwrap();
}

/// Writes its own address, as `CardinalityEstimator` of cardinality-estimator 1.0.3 does.
#[derive(Default)]
struct Address(Box<u8>);

impl Serialize for Address {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        (&raw const *self.0).addr().serialize(to)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Address, D::Error> {
        usize::deserialize(from).map(|_| Address::default())
    }
}

#[test]
fn a_field_that_differs_from_load_to_load_is_exempt_and_no_other_is() {
    #[derive(Serialize, Deserialize)]
    struct Site<A, N> {
        estimator: A,
        visits: N,
    }
    let site = Site { estimator: Address::default(), visits: 21_u64 };
    load_as::<Site<Address, u64>>(&site, &[]).unwrap();
    // Only the writer sees the field vary.
    load_as::<Site<Misread<u64>, u64>>(&site, &[]).unwrap();
    // Only the reader does, as with a snapshot of 0.4.
    let fixed = Site { estimator: 1_usize, visits: 21_u64 };
    load_as::<Site<Address, u64>>(&fixed, &[]).unwrap();
    let error = load_as::<Site<Address, Misread<u64>>>(&fixed, &[]).err().unwrap();
    assert!(error.to_string().contains("`visits`"), "{error}");

    let digest = |visits: u64| {
        let site = Site { estimator: Address::default(), visits };
        Scan::of_value(site).run(&|| false).unwrap()
    };
    assert_eq!(digest(21), digest(21));
    assert_ne!(digest(21), digest(22));
}

#[test]
fn a_set_that_is_written_with_its_positions_has_the_same_digest_everywhere() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Vec<(usize, u8)>", into = "Vec<(usize, u8)>")]
    struct Numbered(HashSet<u8>);

    impl From<Vec<(usize, u8)>> for Numbered {
        fn from(list: Vec<(usize, u8)>) -> Numbered {
            Numbered(list.into_iter().map(|(_, item)| item).collect())
        }
    }
    impl From<Numbered> for Vec<(usize, u8)> {
        fn from(Numbered(set): Numbered) -> Vec<(usize, u8)> {
            set.into_iter().enumerate().collect()
        }
    }
    let digest = |end| Scan::of_value(Numbered((0..end).collect())).run(&|| false).unwrap();
    assert_eq!(digest(40), digest(40));
    assert_ne!(digest(40), digest(41));
}

#[test]
fn whatever_can_be_saved_can_be_scanned() {
    fn assert_is_scanned<V: Serialize + DeserializeOwned + 'static>(value: V) {
        encode_snapshot(&value, &[]).unwrap();
        Scan::of_live_value(&value, Some(7)).run(&|| false).unwrap();
    }
    let nested = |levels| (0..levels).fold(json!(1), |value, _| json!([value]));
    let deepest = (0..200).rev().find(|levels| encode_snapshot(&nested(*levels), &[]).is_ok());
    assert_is_scanned(nested(deepest.unwrap()));
    assert_is_scanned(vec![Some(None), Some(Some(1))]);
}

#[test]
fn order_counts_in_lists_and_strings_but_not_in_sets() {
    fn differ<T: Serialize>(one: T, other: T) -> bool {
        let digests = |accounts| digests_in_order(&Bank { accounts }, &[]).unwrap();
        digests(one) != digests(other)
    }
    assert!(differ(vec![1_u8, 2], vec![2, 1]));
    assert!(differ(VecDeque::from([0, 1]), VecDeque::from([1, 0])));
    assert!(differ(Some(String::from("12.50")), Some("05.21".into())));
    let banks = |numbers: [u8; 2]| numbers.map(|accounts| Bank { accounts }).to_vec();
    assert!(differ(BTreeMap::from([(1, banks([1, 2]))]), BTreeMap::from([(1, banks([2, 1]))])));
    let set = || HashSet::<String>::from_iter((0..50).map(|it| it.to_string()));
    assert!(!differ(vec![set()], vec![set()]));
}

/// Each replica has its own order of the queue.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shuffled<const IS_SET: bool> {
    queue: Vec<u32>,
}

impl<const IS_SET: bool> State for Shuffled<IS_SET> {
    type Command = u32;
    type Outcome = ();

    const UNCHECKED_FIELDS: &[&str] = if IS_SET { &["queue"] } else { &[] };

    fn apply(&mut self, count: u32) {
        self.queue.extend(HashSet::<u32>::from_iter(0..count));
    }
}

fn order_difference<const IS_SET: bool>() -> Option<String> {
    let disks = Disks::new(3, 0).calm();
    let replicas = disks.bootstrap::<Shuffled<IS_SET>, 3>();
    replicas[0].submit(50).wait().unwrap();
    let written = replicas[0].health().commit;
    insist(|| replicas[0].check_consistency().wait());
    wait_until("the check", || {
        let mut checks = replicas[0].health().members.into_iter().map(|it| it.last_check);
        checks.all(|check| check.is_some_and(|it| it.requested > written && it.agrees))
    });
    for replica in &replicas {
        assert_eq!(replica.read(|it| it.queue.len()).wait(), Ok(50));
    }
    replicas[0].health().order_difference
}

#[test]
fn a_requested_check_names_a_field_whose_order_differs_and_stops_nobody() {
    assert!(order_difference::<false>().unwrap().contains("`queue`"));
    assert_eq!(order_difference::<true>(), None);
}

/// A store on a disk that can fail, or change its data.
#[derive(Default)]
struct Scanned {
    value: Arc<Mutex<u64>>,
    is_unreadable: Arc<AtomicBool>,
}

impl Store for Scanned {
    type Command = u64;
    type Outcome = ();

    fn apply(&mut self, batch: Batch<'_, Self>) -> StoreResult<()> {
        batch.for_each(|amount, _| {
            *self.value.lock().unwrap() += amount;
            Ok(())
        })?;
        Ok(())
    }

    fn snapshot(&self) -> StoreResult<SnapshotWriter> {
        let value = *self.value.lock().unwrap();
        Ok(SnapshotWriter::new(move |to| Ok(to.write_all(&value.to_le_bytes())?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> StoreResult<()> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        *self.value.lock().unwrap() = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn scan(&self) -> StoreResult<Option<Scan>> {
        if self.is_unreadable.load(SeqCst) {
            return Err("a page is unreadable".into());
        }
        Ok(Some(Scan::of_snapshot(self.snapshot()?)))
    }
}

fn scanned_group() -> (Disks, [Handle<Scanned>; 3]) {
    let disks = Disks::new(3, 0).calm();
    let replicas = [1, 2, 3].map(|id| disks.try_start(id, Scanned::default()).unwrap());
    insist(|| replicas[0].read(|_| ()).wait());
    replicas[2].submit(1000).wait().unwrap();
    wait_for_agreement(&replicas[0]);
    (disks, replicas)
}

#[test]
fn a_replica_whose_scan_fails_at_its_start_says_so_until_the_scan_works() {
    let (disks, [_first, _second, third]) = scanned_group();
    drop(third);
    let is_unreadable = Arc::new(AtomicBool::new(true));
    let store = Scanned { is_unreadable: is_unreadable.clone(), ..Scanned::default() };
    let third = disks.try_start(3, store).unwrap();
    assert_eq!(third.read(|_| ()).wait(), Err(Error::ScanFailed));
    is_unreadable.store(false, SeqCst);
    assert_eq!(insist(|| third.read(|it| *it.value.lock().unwrap()).wait()), 1000);
}

#[test]
fn members_whose_scans_all_fail_serve_and_warn_after_their_restarts() {
    keep_warnings();
    let (disks, replicas) = scanned_group();
    drop(replicas);
    let unreadable = || Scanned { is_unreadable: Arc::new(true.into()), ..Scanned::default() };
    let replicas = [1, 2, 3].map(|id| disks.try_start(id, unreadable()).unwrap());
    for replica in &replicas {
        let read = || replica.read(|it| *it.value.lock().unwrap()).wait();
        let value = insist(|| read().inspect_err(|error| assert_ne!(*error, Error::ScanFailed)));
        assert_eq!(value, 1000);
        wait_for_warning(&format!("{} of main cannot compute its digest", replica.address()));
    }
    insist(|| replicas[0].submit(1).wait());
}

#[test]
fn a_scan_that_works_at_one_member_speaks_against_those_where_it_fails() {
    let (disks, [first, second, third]) = scanned_group();
    make_leader(&first);
    let unreadable = || Scanned { is_unreadable: Arc::new(true.into()), ..Scanned::default() };
    drop(second);
    let second = disks.try_start(2, unreadable()).unwrap();
    wait_until_eq(|| second.read(|_| ()).wait(), Err(Error::ScanFailed));
    drop(third);
    let third = disks.try_start(3, unreadable()).unwrap();
    wait_until_eq(|| third.read(|_| ()).wait(), Err(Error::ScanFailed));
    assert_eq!(second.read(|_| ()).wait(), Err(Error::ScanFailed));
}

#[test]
fn a_backup_of_silently_damaged_data_fails_and_leaves_the_good_one() {
    let (disks, [_first, _second, third]) = scanned_group();
    let file = disks.dir(3).with_extension("backup");
    third.write_backup(&file).unwrap();
    third.read_stale(|it| *it.value.lock().unwrap() = 9000).unwrap();
    assert!(third.write_backup(&file).is_err());
    let mut restored = Scanned::default();
    backup::restore(&file, &mut restored).unwrap();
    assert_eq!(*restored.value.lock().unwrap(), 1000);
}

//! Transactions that share commits.

use std::sync::atomic::{AtomicBool, AtomicI64};

use super::*;

const INCREMENT: &str = "UPDATE t SET n = n + 1";
const READ: &str = "SELECT n FROM t";

impl Guest {
    /// Runs a statement under a grouped lock. Returns its result, and the condition for that.
    fn defer(&self, sql: &str) -> (Result<Rows, Failure>, Option<Receipt>) {
        if !self.connection.is_locked() {
            match self.runtime.block_on(self.database.lock_grouped(LOCK_TIMEOUT)) {
                Ok(lock) => self.begin(Access::Write(lock)),
                Err(error) => return (Err(Failure::Cluster(error)), None),
            }
        }

        let result = query(&self.connection, sql);
        let receipt = self.connection.receipt().filter(|_| self.connection.is_autocommit());
        self.connection.release();
        let cause = self.connection.take_error();
        (result.map_err(|error| cause.map_or(error, Failure::Cluster)), receipt)
    }

    fn wait(&self, (result, receipt): (Result<Rows, Failure>, Option<Receipt>)) -> Result<Rows, Failure> {
        if let Some(receipt) = receipt {
            self.runtime.block_on(receipt.wait()).map_err(Failure::Cluster)?;
        }
        result
    }

    fn run_grouped(&self, sql: &str) -> Result<Rows, Failure> {
        self.wait(self.defer(sql))
    }
}

/// A node with a counter, whose commits each need a permit of `gate`, and which never renews its lock.
struct GatedNode {
    database: Arc<Database>,
    gate: Arc<Semaphore>,
    commits: Arc<AtomicUsize>,
}

impl GatedNode {
    fn new(cluster: &Cluster, hold: fn(Arc<Semaphore>) -> Delivery) -> Self {
        let gate = Arc::new(Semaphore::new(1));
        let commits = Arc::new(AtomicUsize::new(0));
        let database = cluster.node_with({
            let gate = gate.clone();
            let commits = commits.clone();
            move |call| match call {
                Call::Commit(_) => {
                    commits.fetch_add(1, Ordering::SeqCst);
                    hold(gate.clone())
                }
                Call::Renew(_) => Delivery::LoseRequest,
                _ => Delivery::Normal,
            }
        });

        cluster.connect(&database).run("CREATE TABLE t AS SELECT 0 AS n");
        commits.store(0, Ordering::SeqCst);
        Self { database, gate, commits }
    }

    /// Waits for the first commit to be sent, and keeps the lock's lease from expiring on a slow host.
    fn pause(&self) {
        while self.commits.load(Ordering::SeqCst) == 0 {
            std::thread::yield_now();
        }
        self.database.state.lock().tenure.as_mut().unwrap().extend_lease();
    }
}

#[test]
fn transactions_behind_a_commit_share_the_next_one_and_plain_reads_see_neither() {
    let cluster = Cluster::start(Limits::default());
    let node = GatedNode::new(&cluster, Delivery::HoldRequest);
    let guests = [(); 2].map(|()| cluster.connect(&node.database));

    let mut pending = vec![guests[0].defer(INCREMENT)];
    node.pause();
    pending.extend((0..20).map(|index| guests[index % 2].defer(INCREMENT)));
    assert_eq!(guests[0].number(READ), 0);
    assert!(pending.iter().all(|(_, receipt)| receipt.clone().unwrap().wait().now_or_never().is_none()));

    node.gate.add_permits(100);
    for transaction in pending {
        guests[0].wait(transaction).unwrap();
    }
    assert_eq!(node.commits.load(Ordering::SeqCst), 2);
    assert_eq!(cluster.connect(&cluster.node()).number(READ), 21);
}

#[test]
fn failed_group_fails_the_transactions_that_have_read_it_and_leaves_no_trace() {
    let cluster = Cluster::start(Limits::default());
    let node = GatedNode::new(&cluster, Delivery::HoldRequest);
    let [first, second, reader, open] = [(); 4].map(|()| cluster.connect(&node.database));

    let in_flight = first.defer(INCREMENT);
    node.pause();
    let next = second.defer(INCREMENT);
    let read = reader.defer(READ);
    assert!(open.defer("BEGIN").0.and(open.defer(INCREMENT).0).is_ok());

    // This waits for the lock to expire.
    cluster.connect(&cluster.node()).run("UPDATE t SET n = 100");
    node.gate.add_permits(100);
    for transaction in [in_flight, next, read, open.defer("COMMIT")] {
        assert_eq!(first.wait(transaction), Err(Failure::Cluster(Error::Conflict)));
    }

    for (guest, expected) in [first, second, reader, open].iter().zip(101..) {
        guest.run_grouped(INCREMENT).unwrap();
        assert_eq!(guest.number(READ), expected);
    }
}

#[test]
fn read_is_not_older_than_an_unacknowledged_commit_that_another_node_has_seen() {
    let cluster = Cluster::start(Limits::default());
    let node = GatedNode::new(&cluster, Delivery::HoldResponse);
    let writer = cluster.connect(&node.database);
    let other = cluster.connect(&cluster.node());

    let in_flight = writer.defer(INCREMENT);
    while other.number(READ) == 0 {
        writer.number(READ);
    }
    assert_eq!(writer.number(READ), 1);

    node.gate.add_permits(1);
    writer.wait(in_flight).unwrap();
}

#[test]
fn schema_changes_large_transactions_and_temporary_tables_commit_after_the_group() {
    let cluster = Cluster::start(Limits::default());
    let node = cluster.node();
    let writer = cluster.connect(&node);
    writer.run("CREATE TABLE t AS SELECT 0 AS n, NULL AS padding");

    for (setup, sql) in [
        ("SELECT 1", "CREATE TABLE u (x)"),
        ("SELECT 1", "UPDATE t SET padding = zeroblob(2000000)"),
        ("CREATE TEMP TABLE scratch (x)", "UPDATE t SET padding = NULL"),
    ] {
        let guest = cluster.connect(&node);
        guest.run(setup);
        let earlier = writer.defer(INCREMENT);

        let (result, receipt) = guest.defer(sql);
        assert!(result.is_ok() && receipt.is_none(), "{sql}: {result:?}");
        assert_eq!(earlier.1.unwrap().wait().now_or_never(), Some(Ok(())), "{sql}");
    }

    let other = cluster.connect(&cluster.node());
    assert_eq!(other.number(READ), 3);
    other.assert_intact();
}

#[test]
fn transaction_that_fits_is_not_rejected_for_the_quota_of_its_group() {
    let cluster = Cluster::start(Limits { namespace_bytes: 100_000, ..Limits::default() });
    let node = GatedNode::new(&cluster, Delivery::HoldRequest);
    let guest = cluster.connect(&node.database);
    let large = "INSERT INTO t VALUES (zeroblob(200000))";

    let in_flight = guest.defer(INCREMENT);
    node.pause();
    let group = [guest.defer(INCREMENT), guest.defer(large)];
    node.gate.add_permits(100);

    guest.wait(in_flight).unwrap();
    for transaction in group {
        assert_eq!(guest.wait(transaction), Err(Failure::Cluster(Error::Conflict)));
    }
    assert!(matches!(guest.run_grouped(large), Err(Failure::Cluster(Error::Full(_)))));
    guest.run_grouped(INCREMENT).unwrap();
    assert_eq!(guest.number(READ), 2);
}

#[test]
fn grouped_transactions_that_grow_and_shrink_the_file_behave_like_local_ones() {
    let mut random = StdRng::seed_from_u64(1);
    let cluster = Cluster::start(Limits::default());
    let node = cluster.node();
    let guests = [(); 3].map(|()| cluster.connect(&node));
    let model = rusqlite::Connection::open_in_memory().unwrap();
    for sql in ["PRAGMA auto_vacuum = FULL", "CREATE TABLE t (k INTEGER PRIMARY KEY, v TEXT)"] {
        guests[0].run(sql);
        model.execute_batch(sql).unwrap();
    }

    let mut pending = Vec::new();
    for _ in 0..300 {
        let sql = random_statement(&mut random);
        if !["SAVEPOINT", "CREATE", "DROP"].iter().any(|keyword| sql.starts_with(keyword)) {
            pending.push((guests[random.random_range(0..3)].defer(&sql), query(&model, &sql), sql));
        }
    }
    for (transaction, expected, sql) in pending {
        assert_eq!(guests[0].wait(transaction), expected, "{sql}");
    }

    let other = cluster.connect(&cluster.node());
    assert!(other.try_run("SELECT * FROM t") == query(&model, "SELECT * FROM t"), "the rows differ");
    other.assert_intact();
}

#[test]
fn grouped_increments_apply_once_and_reads_are_never_stale_despite_losses_and_elections() {
    const ROUNDS: i64 = 40;
    let cluster = Cluster::start(Limits::default());
    cluster.connect(&cluster.node()).run("CREATE TABLE t AS SELECT 0 AS n");
    // The highest value that any connection has committed or read.
    let visible = AtomicI64::new(0);
    let needs_election = AtomicBool::new(true);

    let increment = |guest: &Guest| -> Result<(), Failure> {
        let before = visible.load(Ordering::SeqCst);
        guest.run_grouped("BEGIN")?;
        let Value::Integer(read) = guest.run_grouped(READ)?[0][0] else { panic!("not an integer") };
        guest.run_grouped(&format!("UPDATE t SET n = {}", read + 1))?;
        guest.run_grouped("COMMIT")?;

        assert!(read >= before, "a transaction read {read} after {before} was visible");
        visible.fetch_max(read + 1, Ordering::SeqCst);
        Ok(())
    };
    let run = |guest: Guest| {
        for round in 0..ROUNDS {
            while let Err(error) = increment(&guest) {
                assert_eq!(error, Failure::Cluster(Error::Conflict));
            }

            let before = visible.load(Ordering::SeqCst);
            let read = guest.number(READ);
            assert!(read >= before, "read {read} after {before} was visible");
            visible.fetch_max(read, Ordering::SeqCst);

            if round == ROUNDS / 2 && needs_election.swap(false, Ordering::SeqCst) {
                cluster.elect(read_lease::HONOURED_FOR);
            }
        }
    };

    std::thread::scope(|scope| {
        for seed in 0..3 {
            let random = Mutex::new(StdRng::seed_from_u64(seed));
            let node = cluster.node_with(move |call| match random.lock().random_range(0..16) {
                // A lost unlock only makes the test wait for the lock to expire.
                _ if matches!(call, Call::Unlock(_)) => Delivery::Normal,
                0 => Delivery::LoseRequest,
                1 => Delivery::LoseResponse,
                _ => Delivery::Normal,
            });
            for guest in [(); 4].map(|()| cluster.connect(&node)) {
                scope.spawn(move || run(guest));
            }
        }
    });
    assert_eq!(cluster.connect(&cluster.node()).number(READ), 12 * ROUNDS);
}

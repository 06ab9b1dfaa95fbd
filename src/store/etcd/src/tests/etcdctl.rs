//! Tests with the real `etcdctl`.

use std::{
    io::{BufRead, BufReader, Write},
    process::Stdio,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::TestServer;
use crate::pb::{AlarmRequest, AlarmType, alarm_request::AlarmAction, maintenance_client::MaintenanceClient};

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_put_get_and_del_with_options() {
    test_support::require_tool!("etcdctl");
    let coracle = TestServer::start().await;
    for (key, value) in [("a", "3"), ("b", "1"), ("c", "2"), ("d", "0")] {
        assert_eq!(coracle.ctl(&["put", key, value]).await, "OK\n");
    }
    assert_eq!(coracle.ctl(&["put", "a", "33", "--prev-kv"]).await, "OK\na\n3\n");
    assert_eq!(coracle.ctl(&["put", "a", "--ignore-value"]).await, "OK\n");
    assert!(coracle.fails(&["put", "absent", "--ignore-value"]).await.contains("etcdserver: key not found"));

    for (arguments, expected) in [
        (&["get", "a"][..], "a\n33\n"),
        (&["get", "a", "c"], "a\n33\nb\n1\n"),
        (&["get", "", "--prefix", "--keys-only"], "a\n\nb\n\nc\n\nd\n\n"),
        (&["get", "b", "--from-key", "--limit=2"], "b\n1\nc\n2\n"),
        (&["get", "", "--prefix", "--order=DESCEND", "--sort-by=VALUE", "--print-value-only"], "33\n2\n1\n0\n"),
        (&["get", "", "--prefix", "--order=ASCEND", "--sort-by=MODIFY", "--keys-only"], "b\n\nc\n\nd\n\na\n\n"),
        (&["get", "a", "--rev=2", "--print-value-only"], "3\n"),
        (&["get", "a", "--consistency=s", "--print-value-only"], "33\n"),
        (&["get", "x"], ""),
    ] {
        assert_eq!(coracle.ctl(arguments).await, expected, "{arguments:?}");
    }

    let count = coracle.ctl(&["get", "", "--prefix", "--count-only", "--write-out=fields"]).await;
    assert!(count.contains("\"Count\" : 4\n") && !count.contains("\"Key\""), "{count}");
    assert!(coracle.fails(&["get", "a", "--rev=99"]).await.contains("required revision is a future revision"));
    assert_eq!(coracle.ctl(&["del", "b", "--prev-kv"]).await, "1\nb\n1\n");
    assert_eq!(coracle.ctl(&["del", "a", "--from-key"]).await, "3\n");
    assert_eq!(coracle.ctl(&["del", "a"]).await, "0\n");
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_runs_transactions() {
    test_support::require_tool!("etcdctl");
    let coracle = TestServer::start().await;
    coracle.ctl(&["put", "a", "1"]).await;

    let run = async |text: &'static str| {
        let mut command = coracle.command(&["txn"]);
        tokio::task::spawn_blocking(move || {
            let mut child =
                command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
            let output = child.wait_with_output().unwrap();
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
        })
        .await
        .unwrap()
    };
    let success = run("val(\"a\") = \"1\"\nmod(\"b\") = \"0\"\n\nput b 2\nget a\n\nget x\n\n").await;
    assert_eq!(success, "SUCCESS\n\nOK\n\na\n1\n");

    let failure = run("val(\"a\") > \"7\"\n\nput a 2\n\ndel b\nget a\n\n").await;
    assert_eq!(failure, "FAILURE\n\n1\n\na\n1\n");
    let twice = run("\nput a 2\nput a 3\n\n\n").await;
    assert!(twice.contains("etcdserver: duplicate key given in txn request"), "{twice}");
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_watches_prefixes_from_revisions() {
    test_support::require_tool!("etcdctl");
    let coracle = TestServer::start().await;
    for value in ["1", "2"] {
        coracle.ctl(&["put", "p/a", value]).await;
    }
    coracle.ctl(&["put", "q", "other"]).await;
    coracle.ctl(&["del", "p/a"]).await;

    let mut child = coracle
        .command(&["watch", "p/", "--prefix", "--rev=3", "--prev-kv"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut take = |count: usize| (0..count).map(|_| lines.next().unwrap().unwrap()).collect::<Vec<_>>();
    assert_eq!(take(5), ["PUT", "p/a", "1", "p/a", "2"]);
    assert_eq!(take(5), ["DELETE", "p/a", "2", "p/a", ""]);

    coracle.ctl(&["put", "p/b", "live"]).await;
    assert_eq!(take(3), ["PUT", "p/b", "live"]);

    child.kill().unwrap();
    child.wait().unwrap();
    coracle.ctl(&["compaction", "4"]).await;
    let compacted = coracle.fails(&["watch", "p/", "--prefix", "--rev=3"]).await;
    assert!(compacted.contains("required revision has been compacted"), "{compacted}");
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_grants_renews_and_revokes_leases() {
    test_support::require_tool!("etcdctl");
    let coracle = TestServer::start().await;
    let granted = json(&coracle.ctl(&["lease", "grant", "600", "--write-out=json"]).await);
    assert_eq!(granted["TTL"], 600, "{granted}");

    let id = format!("{:016x}", granted["ID"].as_i64().unwrap());
    coracle.ctl(&["put", "leased", "x", &format!("--lease={id}")]).await;
    let ttl_response = json(&coracle.ctl(&["lease", "timetolive", &id, "--keys", "--write-out=json"]).await);
    assert_eq!(
        (&ttl_response["granted-ttl"], &ttl_response["keys"]),
        (&Value::from(600), &Value::from(vec!["bGVhc2Vk"]))
    );

    assert!((590..=600).contains(&ttl_response["ttl"].as_i64().unwrap()), "{ttl_response}");
    assert_eq!(coracle.ctl(&["lease", "list"]).await, format!("found 1 leases\n{id}\n"));
    assert_eq!(
        coracle.ctl(&["lease", "keep-alive", "--once", &id]).await,
        format!("lease {id} keepalived with TTL(600)\n")
    );
    assert_eq!(coracle.ctl(&["lease", "revoke", &id]).await, format!("lease {id} revoked\n"));
    assert_eq!(coracle.ctl(&["get", "leased"]).await, "");
    assert!(coracle.fails(&["lease", "revoke", &id]).await.contains("etcdserver: requested lease not found"));

    let missing = coracle.fails(&["put", "a", "b", "--lease=1234"]).await;
    assert!(missing.contains("etcdserver: requested lease not found"), "{missing}");
    assert_eq!(coracle.ctl(&["lease", "timetolive", &id]).await, format!("lease {id} already expired\n"));

    // A lease outlives its TTL while it is kept alive, and expires after the keep-alives stop.
    let granted = json(&coracle.ctl(&["lease", "grant", "4", "--write-out=json"]).await);
    let id = format!("{:016x}", granted["ID"].as_i64().unwrap());
    let ttl = Duration::from_secs(4);
    let put = json(&coracle.ctl(&["put", "kept", "x", &format!("--lease={id}"), "--write-out=json"]).await);
    let mut keeper = coracle.command(&["lease", "keep-alive", &id]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(keeper.stdout.take().unwrap()).lines();
    let started = Instant::now();
    while started.elapsed() < 2 * ttl {
        assert_eq!(lines.next().unwrap().unwrap(), format!("lease {id} keepalived with TTL(4)"));
    }

    assert_eq!(coracle.ctl(&["get", "kept", "--print-value-only"]).await, "x\n");
    keeper.kill().unwrap();
    keeper.wait().unwrap();
    // The lease may expire before the watch starts.
    let after_put = format!("--rev={}", put["header"]["revision"].as_i64().unwrap() + 1);
    let mut watcher = coracle.command(&["watch", "kept", &after_put]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(watcher.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "DELETE");

    watcher.kill().unwrap();
    watcher.wait().unwrap();
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_maintenance_member_and_auth_commands() {
    test_support::require_tool!("etcdctl");
    let coracle = TestServer::start().await;
    for value in 0..5 {
        coracle.ctl(&["put", "a", &value.to_string()]).await;
    }

    let status = json(&coracle.ctl(&["endpoint", "status", "--write-out=json"]).await);
    let status = &status[0]["Status"];
    assert_eq!((&status["leader"], &status["header"]["member_id"]), (&Value::from(1), &Value::from(1)));
    assert_eq!(status["header"]["revision"], 6);

    for number in ["raftIndex", "raftTerm", "raftAppliedIndex", "dbSize", "dbSizeInUse"] {
        assert!(status[number].as_u64().unwrap() > 0, "{number}: {status}");
    }
    assert!(coracle.run(&["endpoint", "health"]).await.status.success());

    let hash = json(&coracle.ctl(&["endpoint", "hashkv", "--write-out=json"]).await);
    assert_eq!(hash[0]["HashKV"]["compact_revision"], -1);
    assert_eq!(coracle.ctl(&["compaction", "4", "--physical"]).await, "compacted revision 4\n");
    assert!(coracle.fails(&["compaction", "4"]).await.contains("mvcc: required revision has been compacted"));
    assert!(coracle.fails(&["get", "a", "--rev=3"]).await.contains("mvcc: required revision has been compacted"));
    let compacted = json(&coracle.ctl(&["endpoint", "hashkv", "--write-out=json"]).await);
    assert_eq!(compacted[0]["HashKV"]["compact_revision"], 4);

    let defragmented = coracle.ctl(&["defrag"]).await;
    assert!(defragmented.starts_with("Finished defragmenting"), "{defragmented}");
    let members = json(&coracle.ctl(&["member", "list", "--write-out=json"]).await);
    assert_eq!((&members["members"][0]["name"], members["members"].as_array().unwrap().len()), (&"ours".into(), 1));

    let add_error = coracle.fails(&["member", "add", "other", "--peer-urls=https://127.0.0.1:1"]).await;
    assert!(add_error.contains("this server runs as a fixed single-member cluster"), "{add_error}");
    assert!(coracle.fails(&["member", "remove", "99"]).await.contains("etcdserver: member not found"));
    assert!(coracle.fails(&["member", "promote", "1"]).await.contains("can only promote a learner member"));
    assert_eq!(coracle.ctl(&["alarm", "list"]).await, "");
    assert!(coracle.ctl(&["auth", "status"]).await.starts_with("Authentication Status: false\n"));

    let user = coracle.fails(&["user", "add", "someone:secret"]).await;
    assert!(user.contains("etcdserver: authentication is not enabled"), "{user}");
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_lists_and_disarms_alarms() {
    test_support::require_tool!("etcdctl");
    let guard = raft::GuardOptions { quota_bytes: 150_000, ..raft::GuardOptions::default() };
    let coracle = TestServer::start_with_guard(None, guard).await;
    let large = "x".repeat(20_000);
    let mut written = 0;
    let stderr = loop {
        let put = coracle.run(&["put", &format!("k{written}"), &large]).await;
        if !put.status.success() {
            break String::from_utf8(put.stderr).unwrap();
        }
        written += 1;
        assert!(written < 100, "the quota is not enforced");
    };
    assert!(stderr.contains("etcdserver: mvcc: database space exceeded"), "{stderr}");
    assert!((7..=12).contains(&written), "{written}");
    assert_eq!(coracle.ctl(&["alarm", "list"]).await, "memberID:1 alarm:NOSPACE \n");

    let status = json(&coracle.ctl(&["endpoint", "status", "--write-out=json"]).await);
    assert_eq!(status[0]["Status"]["errors"], Value::from(vec!["memberID:1 alarm:NOSPACE "]));
    let full = coracle.fails(&["lease", "grant", "60"]).await;
    assert!(full.contains("etcdserver: mvcc: database space exceeded"), "{full}");
    assert_eq!(coracle.ctl(&["get", "k0", "--print-value-only"]).await, format!("{large}\n"));
    assert_eq!(coracle.ctl(&["del", "k", "--prefix"]).await, format!("{written}\n"));

    let mut alarms = coracle.store.keyspace().alarm_changes();
    let cleared = alarms.wait_for(std::collections::BTreeSet::is_empty);
    tokio::time::timeout(Duration::from_secs(30), cleared).await.expect("the alarm is disarmed").unwrap();
    assert_eq!(coracle.ctl(&["alarm", "list"]).await, "");
    assert_eq!(coracle.ctl(&["put", "k", "again"]).await, "OK\n");

    // Raise and disarm an alarm manually. Use the cluster-wide one, because members disarm their own.
    let mut maintenance = MaintenanceClient::new(coracle.channel().await);
    let activate =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: 0, alarm: AlarmType::Corrupt.into() };
    maintenance.alarm(activate).await.unwrap();
    assert!(coracle.fails(&["put", "k", "more"]).await.contains("etcdserver: corrupt cluster"));
    assert_eq!(coracle.ctl(&["alarm", "disarm"]).await, "alarm:CORRUPT \n");
    assert_eq!(coracle.ctl(&["alarm", "list"]).await, "");
    assert_eq!(coracle.ctl(&["put", "k", "more"]).await, "OK\n");
    coracle.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_check_perf_completes() {
    test_support::require_tool!("etcdctl");
    let coracle = TestServer::start().await;
    let output = coracle.run(&["check", "perf", "--load=s"]).await;
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    // Ignore the pass or fail verdict: it depends on timing, which is meaningless next to other running tests.
    assert!(text.contains(": Throughput is ") && text.contains(": Stddev is "), "{text}");
    coracle.stop().await;
}

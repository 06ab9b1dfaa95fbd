//! Comparing the own copy with the others': after the start, and whenever something has changed since the last time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use storage::{Alarm, AlarmKind, Store, keyspace::Digest};
use tokio::time::{sleep, timeout};

use super::{
    Guard,
    verdict::{Verdict, judge},
};
use crate::{
    Member, RaftStore,
    network::{Answer, Lane, json, kind},
};

/// How long another server may take to say what it holds: it may have to apply what is asked about first.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long it waits for that.
const CATCH_UP: Duration = Duration::from_secs(1);
/// When to ask again where it is not clear yet.
const AGAIN: Duration = Duration::from_millis(500);
/// How often to ask again before it counts that nobody knows who is right.
const ROUNDS: u32 = 4;
/// How often to try at once before it is tried in its time.
const HASTE: u32 = 20;

/// What a server asks another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Question {
    /// After which entries of the log; with none, whether whoever is asked serves and will go on to.
    indexes: Vec<u64>,
    /// Whether whoever is asked had better compare too: it seems to be wrong.
    doubted: bool,
}

/// What it hears, in the order of the question; nothing for entries that it does not remember.
type Heard = Vec<Option<Digest>>;

/// Compares until the store closes.
pub(super) async fn run(store: RaftStore, guard: Guard) {
    let local = store.local.clone();
    let (mut applied, mut members) = (local.digests.last(), store.membership());
    let mut service = local.service.changes();
    // After the start at once; and as soon as somebody says that this server is wrong.
    let mut at_once = HASTE;
    // Up to which entry the copies are known to be the same.
    let mut clear = None;
    loop {
        let index = *applied.borrow_and_update();
        let alone = members.borrow_and_update().len() < 2;
        let out = service.borrow_and_update().is_some();
        if alone && !store.keyspace.alarms().is_empty() {
            // What it holds is what the majority holds.
            settle(&store, &BTreeSet::from([store.id()])).await;
        }
        if alone || out || clear == Some(index) {
            tokio::select! {
                changed = applied.changed() => if changed.is_err() { return },
                changed = members.changed() => if changed.is_err() { return },
                _ = service.changed() => {}
                () = local.doubted.notified() => (at_once, clear) = (HASTE, None),
                () = local.closing.cancelled() => return,
            }
            continue;
        }
        if at_once == 0 {
            tokio::select! {
                () = sleep(guard.compare) => {}
                () = local.doubted.notified() => {}
                () = local.closing.cancelled() => return,
            }
        }
        let index = *applied.borrow();
        if round(&store).await {
            (at_once, clear) = (0, Some(index));
        } else if at_once > 0 {
            at_once -= 1;
            tokio::select! {
                () = sleep(AGAIN) => {}
                () = local.closing.cancelled() => return,
            }
        }
    }
}

/// Asks all others once, and more often where what they say is not clear; whether it is now.
async fn round(store: &RaftStore) -> bool {
    for again in 0..ROUNDS {
        let compared = compare(store).await;
        store.local.seen.compared();
        match compared.verdict {
            Verdict::Right { wrong } if wrong.is_empty() => {
                return settle(store, &compared.same).await;
            }
            Verdict::Right { wrong } => {
                // They compare for themselves, and leave when they find the same.
                if again == 0 {
                    tracing::error!(servers = ?wrong, "they do not hold what the majority holds");
                }
            }
            Verdict::Wrong { right } if again > 0 => {
                let own = compared.own.map_or_else(|| "nothing".to_owned(), |own| own.to_string());
                store.leave_service(&format!("it holds {own}, a majority holds {right}")).await;
                return true;
            }
            Verdict::Disputed if again + 1 == ROUNDS => return dispute(store).await,
            Verdict::Wrong { .. } | Verdict::Disputed => {}
            Verdict::Unsure => return false,
        }
        sleep(AGAIN).await;
    }
    false
}

/// What came of asking all others.
struct Compared {
    verdict: Verdict,
    own: Option<Digest>,
    /// Who holds what this server holds.
    same: BTreeSet<u64>,
}

async fn compare(store: &RaftStore) -> Compared {
    let own = store.id();
    let (members, indexes) = (store.members(), store.local.digests.to_compare());
    let voters: BTreeSet<u64> = members.iter().filter(|member| member.voter).map(|member| member.id).collect();
    let others = members.iter().filter(|member| member.id != own);
    let asked = others.map(|member| async { (member.id, ask(store, member, &indexes, false).await) });
    let heard: Vec<(u64, Heard)> =
        join_all(asked).await.into_iter().filter_map(|(id, heard)| Some((id, heard?))).collect();
    let mut last = Compared { verdict: Verdict::Unsure, own: None, same: BTreeSet::new() };
    for (at, index) in indexes.iter().enumerate() {
        let Some(held) = store.held(*index) else { continue };
        let mut digests: BTreeMap<u64, Digest> =
            heard.iter().filter_map(|(id, heard)| Some((*id, (*heard.get(at)?)?))).collect();
        digests.insert(own, held);
        let verdict = judge(own, &voters, &digests);
        let same = digests.iter().filter(|(_, digest)| **digest == held).map(|(id, _)| *id).collect();
        last = Compared { verdict, own: Some(held), same };
        if last.verdict != Verdict::Unsure {
            break;
        }
    }
    if let Verdict::Right { wrong } = &last.verdict {
        for member in members.iter().filter(|member| wrong.contains(&member.id)) {
            // What it answers is known.
            let _ = ask(store, member, &indexes, true).await;
        }
    }
    last
}

/// How many of `members` serve now.
pub(super) async fn serving(store: &RaftStore, members: &[&Member]) -> usize {
    join_all(members.iter().map(|member| ask(store, member, &[], false))).await.into_iter().flatten().count()
}

/// What another server holds; nothing when it does not say so in time.
async fn ask(store: &RaftStore, member: &Member, indexes: &[u64], doubted: bool) -> Option<Heard> {
    let question = Question { indexes: indexes.to_vec(), doubted };
    let asked = async {
        let link = store.peers.get(member.id, &member.server).link(Lane::Quick).await.ok()?;
        if member.server.level < 1 {
            return None;
        }
        match link.call(kind::DIGEST, json(&question)).await.ok()? {
            Answer::Done(body) => serde_json::from_slice(&body).ok(),
            _ => None,
        }
    };
    timeout(PATIENCE, asked).await.ok().flatten()
}

/// Nobody knows who is right: the leader sees to it that nothing more is written.
async fn dispute(store: &RaftStore) -> bool {
    if store.keyspace.is_alarmed(Alarm::DISPUTED) || !store.leads() {
        return true;
    }
    tracing::error!(
        "the servers' copies of the store differ, and none is that of a majority: nothing more is written. Remove the server \
         that is wrong, or take the alarm back with `coracle alarm disarm`"
    );
    raise(store, Alarm::DISPUTED, true).await
}

/// A majority holds the same: the leader takes back what is over. Whether nothing is left to be taken back.
async fn settle(store: &RaftStore, same: &BTreeSet<u64>) -> bool {
    if !store.leads() {
        return true;
    }
    let mut all = true;
    let members: BTreeMap<u64, bool> = store.members().into_iter().map(|member| (member.id, member.voter)).collect();
    for alarm in store.keyspace.alarms() {
        let over = match alarm {
            // That is looked after by `space`; as by `gone` those of servers that are.
            Alarm { kind: AlarmKind::NoSpace, .. } => continue,
            // Whose disk was damaged says nothing of what it holds, so that is for a person to take back who was alone.
            Alarm::DISPUTED => members.len() > 1 && members.iter().all(|(id, votes)| !votes || same.contains(id)),
            Alarm { member, .. } if !members.contains_key(&member) => continue,
            Alarm { kind: AlarmKind::Corrupt, member } => same.contains(&member),
        };
        all &= over && raise(store, alarm, false).await;
    }
    all
}

/// Raises an alarm or takes it back; whether that was done.
pub(super) async fn raise(store: &RaftStore, alarm: Alarm, raised: bool) -> bool {
    let done = store.set_alarm(alarm, raised).await;
    match done {
        Ok(()) => tracing::warn!(%alarm, raised, "the alarm is changed"),
        Err(ref error) => tracing::warn!(%alarm, raised, %error, "the alarm cannot be changed yet"),
    }
    done.is_ok()
}

impl RaftStore {
    /// Says another server what this one holds.
    pub(crate) async fn digests_for_peer(&self, question: Question) -> Answer {
        if let Some(why) = self.local.service.out() {
            return Answer::Unavailable(why.to_string());
        }
        if question.indexes.is_empty() && !self.local.leaving.is_empty() {
            return Answer::Unavailable("this server is about to leave service".to_owned());
        }
        if question.doubted {
            self.local.doubted.notify_one();
            self.local.seen.suspect();
        }
        let digests = &self.local.digests;
        if let Some(index) = question.indexes.iter().max() {
            let mut last = digests.last();
            // Later it does not know it either.
            let _ = timeout(CATCH_UP, last.wait_for(|last| last >= index)).await;
        }
        let heard: Heard = question.indexes.iter().map(|index| self.held(*index)).collect();
        Answer::json(&heard)
    }

    /// What this server held after an entry, if that is remembered and can be relied on: where copies are disputed, only once
    /// the disk was read since the start.
    fn held(&self, index: u64) -> Option<Digest> {
        let unread = self.local.seen.scrubs() == 0 && self.keyspace.is_alarmed(Alarm::DISPUTED);
        self.local.digests.get(index).filter(|_| !unread)
    }
}

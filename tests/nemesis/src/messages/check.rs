//! Compares the messages that the broker has accepted with the rows that an app has stored.
//!
//! Duplicates are only counted.
//!
//! Mosquitto 2.0.11 does not persist shared subscriptions. After a restart, it acknowledges their messages with "no matching
//! subscribers" and discards them until a replica subscribes again. Those are counted separately. At any other time, such a message is lost.

use std::{collections::BTreeMap, fmt};

use super::apps::App;

/// Maximum number of messages named in a violation.
const MAX_SHOWN: usize = 20;

/// The number of rows for each message number.
pub type Stored = BTreeMap<u64, u64>;

/// The reason code of a PUBACK that is not an error.
#[derive(Debug, Clone, Copy)]
pub enum Ack {
    Success,
    /// The broker has discarded the message.
    NoSubscribers,
}

/// The publisher's record of one app's messages, which are numbered from 1.
#[derive(Debug, Clone)]
pub struct Published {
    app: App,
    sent: u64,
    accepted: Vec<u64>,
    discarded: u64,
    awaits_subscriber: bool,
}

impl Published {
    pub fn new(app: App) -> Self {
        Self { app, sent: 0, accepted: Vec::new(), discarded: 0, awaits_subscriber: false }
    }

    pub fn next_number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    /// Mosquitto does not persist shared subscriptions. After a restart, it discards their messages until a replica has
    /// subscribed again, which no subscriber can prevent.
    pub fn record_disconnect(&mut self) {
        self.awaits_subscriber = self.app.is_shared;
    }

    pub fn record_ack(&mut self, number: u64, ack: Ack) {
        if self.awaits_subscriber && matches!(ack, Ack::NoSubscribers) {
            self.discarded += 1;
        } else {
            // At any other time, a missing subscription is the app's fault, and the message counts as lost.
            self.awaits_subscriber = false;
            self.accepted.push(number);
        }
    }

    /// Checks that the broker no longer discards messages because of a restart.
    pub fn check_subscribed(&self) -> Result<(), String> {
        if self.awaits_subscriber {
            Err(format!("{} has not subscribed since the broker restarted", self.app))
        } else {
            Ok(())
        }
    }

    pub fn tally(&self, stored: &Stored) -> Tally {
        Tally {
            app: self.app,
            accepted: self.accepted.len(),
            discarded: self.discarded,
            missing: self.accepted.iter().copied().filter(|number| !stored.contains_key(number)).collect(),
            never_sent: stored.keys().copied().filter(|number| !(1..=self.sent).contains(number)).collect(),
            duplicates: stored.values().map(|rows| rows.saturating_sub(1)).sum(),
        }
    }
}

/// The result for one app.
#[derive(Debug, Clone)]
pub struct Tally {
    app: App,
    accepted: usize,
    /// Messages that a restarted broker had no shared subscription for.
    discarded: u64,
    pub missing: Vec<u64>,
    never_sent: Vec<u64>,
    /// Rows after a message's first.
    duplicates: u64,
}

impl Tally {
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        if self.accepted == 0 {
            violations.push(format!("{}: the broker accepted no message", self.app));
        }

        for (numbers, problem) in
            [(&self.missing, "accepted but not stored"), (&self.never_sent, "stored but not sent")]
        {
            if !numbers.is_empty() {
                let first = &numbers[..numbers.len().min(MAX_SHOWN)];
                violations.push(format!("{}: {} messages were {problem}, first {first:?}", self.app, numbers.len()));
            }
        }
        violations
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { app, accepted, discarded, duplicates, .. } = self;
        let stored = accepted - self.missing.len();
        write!(f, "{app}: {stored} of {accepted} accepted messages are stored, with {duplicates} duplicates")?;
        if *discarded > 0 {
            write!(f, "; a restarted broker discarded {discarded} more before the app subscribed again")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: App = App { is_shared: false, replicas: 3 };
    const SHARED: App = App { is_shared: true, replicas: 3 };

    fn publish(published: &mut Published, acks: &[Ack]) {
        for ack in acks {
            let number = published.next_number();
            published.record_ack(number, *ack);
        }
    }

    fn accepted(app: App, count: usize) -> Published {
        let mut published = Published::new(app);
        publish(&mut published, &vec![Ack::Success; count]);
        published
    }

    #[test]
    fn lost_message_is_detected() {
        let tally = accepted(PLAIN, 3).tally(&Stored::from([(1, 3), (3, 3)]));
        assert_eq!(tally.violations(), ["plain-3: 1 messages were accepted but not stored, first [2]"]);
    }

    #[test]
    fn message_that_was_never_sent_is_detected() {
        let tally = accepted(PLAIN, 1).tally(&Stored::from([(1, 1), (2, 1)]));
        assert_eq!(tally.violations(), ["plain-3: 1 messages were stored but not sent, first [2]"]);
    }

    #[test]
    fn run_without_messages_fails() {
        assert_eq!(accepted(PLAIN, 0).tally(&Stored::new()).violations(), ["plain-3: the broker accepted no message"]);
    }

    #[test]
    fn unacknowledged_message_may_be_stored_or_not() {
        let mut published = accepted(PLAIN, 1);
        let number = published.next_number();
        assert!(published.tally(&Stored::from([(1, 1)])).violations().is_empty());
        assert!(published.tally(&Stored::from([(1, 1), (number, 1)])).violations().is_empty());
    }

    #[test]
    fn duplicates_are_only_counted() {
        let tally = accepted(PLAIN, 3).tally(&Stored::from([(1, 1), (2, 3), (3, 4)]));
        assert_eq!(tally.duplicates, 5);
        assert!(tally.violations().is_empty());
    }

    #[test]
    fn missing_shared_subscription_is_excused_only_until_the_app_subscribes_again() {
        let mut published = Published::new(SHARED);
        published.record_disconnect();
        publish(&mut published, &[Ack::NoSubscribers]);
        assert!(published.check_subscribed().is_err());

        publish(&mut published, &[Ack::Success, Ack::NoSubscribers]);
        assert_eq!(published.check_subscribed(), Ok(()));
        let tally = published.tally(&Stored::from([(2, 1)]));
        assert_eq!((tally.discarded, tally.missing), (1, vec![3]));
    }

    #[test]
    fn plain_subscription_must_survive_a_broker_restart() {
        let mut published = Published::new(PLAIN);
        published.record_disconnect();
        publish(&mut published, &[Ack::NoSubscribers]);
        assert_eq!(published.tally(&Stored::new()).missing, [1]);
    }
}

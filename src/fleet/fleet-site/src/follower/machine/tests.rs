//! Runs the machine against a model of a site.

use std::path::Path;

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use serde_json::json;

use super::*;
use crate::records::Inputs;

/// A digest is a word for the version's behaviour, and its time of creation.
const DIGESTS: [&str; 6] = ["good-1", "bad-2", "good-3", "untrusted-4", "bad-5", "good-6"];

/// The channel's objects in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Objects {
    None,
    Whole(String),
    Mixed,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The action fails. A restore cannot fail this way.
    Error,
    /// The leader stops during the action.
    PowerCutDuring,
    /// The leader stops before it receives the action's result.
    PowerCutAfter,
}

struct Model {
    machine: Machine,
    stored: Record,
    objects: Objects,
    target: Option<Target>,
    /// The target with which the current pass has started.
    pass_target: Option<Target>,
    next: Option<Step>,
    status: Option<Status>,
    /// The digests of each `Download`, and of each `Apply` or `Install`.
    downloads: Vec<String>,
    attempts: Vec<String>,
    retained: Vec<String>,
    timers: Vec<Timer>,
    cancellations: usize,
}

impl Model {
    fn new() -> Self {
        Self {
            machine: Machine::new(Record::default()),
            stored: Record::default(),
            objects: Objects::None,
            target: None,
            pass_target: None,
            next: None,
            status: None,
            downloads: Vec::new(),
            attempts: Vec::new(),
            retained: Vec::new(),
            timers: Vec::new(),
            cancellations: 0,
        }
    }

    fn serving(digest: &str) -> Self {
        let mut model = Self::new();
        model.settle_on(target(digest));
        model.downloads.clear();
        model.attempts.clear();
        model
    }

    fn peek(&mut self) -> &Action {
        let step = self.next.get_or_insert_with(|| {
            self.pass_target = self.target.clone();
            self.machine.start(self.target.clone())
        });
        if let Some(status) = step.status.take() {
            self.status = Some(status);
        }
        &step.action
    }

    /// Performs one action. Returns `false` if the machine waits for a new target.
    fn step(&mut self, fault: Option<Fault>) -> bool {
        self.peek();
        let action = self.next.take().expect("peek has set it").action;
        let is_interruptible = matches!(action, Action::Download { .. } | Action::Install { .. } | Action::Wait(_));

        let event = match (action, fault) {
            (action, Some(Fault::PowerCutDuring)) => {
                if matches!(action, Action::Apply { .. } | Action::Restore { .. }) {
                    self.objects = Objects::Mixed;
                }
                self.restart();
                return true;
            }
            _ if is_interruptible && self.target != self.pass_target => Event::TargetChanged,
            (Action::Wait(None), _) => {
                self.next = Some(Action::Wait(None).into());
                return false;
            }
            (action, _) => self.perform(action, matches!(fault, Some(Fault::Error))),
        };

        match fault {
            Some(Fault::PowerCutAfter) => self.restart(),
            _ => self.next = self.machine.handle(event),
        }
        true
    }

    fn perform(&mut self, action: Action, fails: bool) -> Event {
        match action {
            Action::CancelUpgrade | Action::Store(_) if fails => Event::ApiFailed,
            Action::Download { .. } if fails => Event::DownloadFailed(DownloadFault::Transient, "link down".to_owned()),
            Action::CancelUpgrade => {
                self.cancellations += 1;
                Event::UpgradeCancelled
            }
            Action::Download { digest, oldest, .. } => {
                self.downloads.push(digest.clone());
                let created = created(&digest);
                if digest.starts_with("untrusted") || oldest.is_some_and(|oldest| created < oldest) {
                    return Event::DownloadFailed(DownloadFault::Rejected, "rejected".to_owned());
                }
                Event::Downloaded { objects: vec![manifest(&digest)], digest, created }
            }
            Action::Install { version, .. } => {
                self.attempts.push(version.digest.clone());
                Event::Applied(version)
            }
            Action::Apply { version, previous } => {
                self.attempts.push(version.digest.clone());
                if fails || version.digest.starts_with("bad") {
                    self.objects = Objects::Mixed;
                    let previous = previous.iter().map(|previous| manifest(&previous.digest)).collect();
                    return Event::Failed { version, message: "crashed".to_owned(), previous };
                }
                self.objects = Objects::Whole(version.digest.clone());
                Event::Applied(version)
            }
            Action::Restore { previous, failure } => {
                self.objects = Objects::Whole(previous[0].name.clone());
                Event::Restored(failure)
            }
            Action::Remove { .. } if fails => Event::RemovalFailed("forbidden".to_owned()),
            Action::Remove { digest, removal } => {
                self.objects = Objects::None;
                Event::Removed { digest, id: removal.id, note: String::new() }
            }
            Action::Retain(version) => {
                self.retained.push(version.digest.clone());
                Event::Retained(version)
            }
            Action::Store(record) => {
                self.stored = record.clone();
                Event::Stored(Box::new(record))
            }
            Action::Wait(timer) => {
                let timer = timer.expect("step handles a wait without a timer");
                self.timers.push(timer);
                Event::Elapsed(timer)
            }
        }
    }

    fn restart(&mut self) {
        self.machine = Machine::new(self.stored.clone());
        self.next = None;
    }

    fn settle(&mut self) {
        assert!((0..100).any(|_| !self.step(None)), "the machine never stops");
    }

    fn settle_on(&mut self, target: Target) {
        self.target = Some(target);
        self.settle();
    }

    fn run_until(&mut self, is_next: fn(&Action) -> bool) {
        while !is_next(self.peek()) {
            assert!(self.step(None), "the machine has stopped before the action");
        }
    }

    /// Replaces the result of the next action.
    fn inject(&mut self, event: Event) {
        self.next = self.machine.handle(event);
    }

    fn reported(&mut self) -> (ChannelState, &str) {
        self.peek();
        let status = self.status.as_ref().expect("a status");
        (status.state, &status.message)
    }

    fn applied(&self) -> Option<&str> {
        self.stored.applied.as_ref().map(|applied| applied.digest.as_str())
    }
}

fn target(digest: &str) -> Target {
    let architectures = vec!["amd64".to_owned()];
    Target { digest: Some(digest.to_owned()), architectures, ..Target::empty("shop:stable".parse().unwrap()) }
}

fn with_secrets(digest: &str, secrets: &str) -> Target {
    Target { inputs: Some(Inputs { secrets: secrets.to_owned(), ..Inputs::default() }), ..target(digest) }
}

fn held(digest: &str) -> Target {
    Target { hold: Some("held on site"), ..target(digest) }
}

fn resumed(digest: &str) -> Target {
    Target { retry: "1".to_owned(), ..target(digest) }
}

fn created(digest: &str) -> Timestamp {
    Timestamp::from_second(digest.split_once('-').unwrap().1.parse().unwrap()).unwrap()
}

fn manifest(digest: &str) -> Manifest {
    Manifest {
        file: Path::new("shop.yaml").into(),
        api_version: "v1".to_owned(),
        kind: "ConfigMap".to_owned(),
        namespace: None,
        name: digest.to_owned(),
        object: if digest.starts_with("release") { artifact::release("coracle", &json!({})) } else { json!({}) },
        fallback: None,
    }
}

fn whole(digest: &str) -> Objects {
    Objects::Whole(digest.to_owned())
}

#[test]
fn new_version_is_applied_once_and_not_again_after_a_restart() {
    let mut site = Model::serving("good-1");
    site.settle_on(target("good-2"));
    site.restart();
    site.settle();

    assert_eq!(site.attempts, ["good-2"]);
    assert_eq!(site.objects, whole("good-2"));
    assert_eq!(site.reported(), (ChannelState::Current, ""));
}

#[test]
fn failed_version_is_undone_and_tried_again_after_2_and_30_minutes() {
    let mut site = Model::serving("good-1");
    site.settle_on(target("bad-2"));
    site.restart();
    site.settle();

    assert_eq!(site.attempts, ["bad-2"; 3]);
    assert_eq!(site.timers, [2, 30].map(|minutes| Timer::Attempt(Duration::from_mins(minutes))));
    assert_eq!(site.objects, whole("good-1"));
    assert_eq!(site.reported(), (ChannelState::Failed, "crashed"));
}

#[test]
fn failed_first_version_stays() {
    let mut site = Model::new();
    site.settle_on(target("bad-1"));

    assert_eq!(site.objects, Objects::Mixed);
    assert_eq!(site.applied(), None);
    assert_eq!(site.reported(), (ChannelState::Failed, "crashed"));
}

#[test]
fn failed_restore_is_reported_and_blocks_no_later_version() {
    let mut site = Model::serving("good-1");
    site.target = Some(target("bad-2"));
    site.run_until(|action| matches!(action, Action::Restore { .. }));
    let Some(Step { action: Action::Restore { failure, .. }, .. }) = site.next.take() else { unreachable!() };
    site.inject(Event::RestoreFailed(failure, "quota exceeded".to_owned()));
    site.step(None);

    let message = "crashed; then failed to restore the previous version: quota exceeded";
    assert_eq!(site.reported(), (ChannelState::Failed, message));
    site.settle_on(target("good-3"));
    assert_eq!(site.objects, whole("good-3"));
}

#[test]
fn resume_tries_a_failed_version_again() {
    let mut site = Model::serving("good-1");
    site.settle_on(target("bad-2"));
    site.settle_on(resumed("bad-2"));
    assert_eq!(site.attempts, ["bad-2"; 6]);
}

#[test]
fn resume_applies_the_current_version_again_unless_the_site_is_held() {
    let mut site = Model::serving("good-1");
    site.settle_on(Target { retry: "1".to_owned(), ..held("good-1") });
    assert!(site.attempts.is_empty());

    site.settle_on(resumed("good-1"));
    assert_eq!(site.attempts, ["good-1"]);
}

#[test]
fn interrupted_apply_is_finished_without_the_hub_or_during_a_hold() {
    for later_target in [None, Some(held("good-2"))] {
        let mut site = Model::serving("good-1");
        site.target = Some(target("good-2"));
        site.run_until(|action| matches!(action, Action::Apply { .. }));
        site.step(Some(Fault::PowerCutDuring));
        site.target = later_target;
        site.settle();

        assert_eq!(site.downloads, ["good-2"]);
        assert_eq!(site.objects, whole("good-2"));
    }
}

#[test]
fn hold_cancels_an_upgrade_and_starts_no_download() {
    let mut site = Model::serving("release-1");
    site.target = Some(target("release-2"));
    site.run_until(|action| matches!(action, Action::Install { .. }));
    site.downloads.clear();
    site.settle_on(held("release-2"));

    assert_eq!(site.cancellations, 1);
    assert!(site.downloads.is_empty());
    assert_eq!(site.applied(), Some("release-1"));
    assert_eq!(site.reported(), (ChannelState::Held, "held on site"));
}

#[test]
fn release_is_not_installed_again_after_a_resume() {
    let mut site = Model::new();
    site.settle_on(target("release-1"));
    site.settle_on(resumed("release-1"));

    assert_eq!(site.attempts, ["release-1"]);
    assert_eq!(site.objects, Objects::None);
    assert_eq!(site.reported(), (ChannelState::Current, ""));
}

#[test]
fn new_architecture_downloads_images_during_a_hold_and_applies_nothing() {
    let mut site = Model::serving("good-1");
    site.settle_on(Target { architectures: vec!["amd64".to_owned(), "arm64".to_owned()], ..held("good-1") });

    assert_eq!(site.downloads, ["good-1"]);
    assert!(site.attempts.is_empty());
    assert_eq!(site.reported(), (ChannelState::Current, ""));
}

#[test]
fn only_an_apply_completes_the_migration_of_image_grants() {
    let mut site = Model::serving("good-1");
    site.stored.has_image_grants = false;
    site.restart();

    site.settle_on(Target { architectures: vec!["arm64".to_owned()], ..target("good-1") });
    assert!(!site.stored.has_image_grants);
    site.settle_on(target("good-2"));
    assert!(site.stored.has_image_grants);
}

#[test]
fn untrusted_or_older_version_is_rejected_once() {
    for digest in ["untrusted-3", "good-1"] {
        let mut site = Model::serving("good-2");
        site.settle_on(target(digest));

        assert_eq!(site.downloads, [digest]);
        assert!(site.attempts.is_empty());
        assert_eq!(site.reported(), (ChannelState::Failed, "rejected"));
    }
}

#[test]
fn download_errors_stay_in_the_report_and_back_off_until_the_target_changes() {
    let mut site = Model::new();
    site.target = Some(target("good-1"));
    for (fault, state) in
        [(DownloadFault::Transient, ChannelState::Downloading), (DownloadFault::Persistent, ChannelState::Failed)]
    {
        site.run_until(|action| matches!(action, Action::Download { .. }));
        site.inject(Event::DownloadFailed(fault, "cause".to_owned()));
        site.run_until(|action| matches!(action, Action::Download { .. }));
        assert_eq!(site.reported(), (state, "cause"));
    }

    site.target = Some(target("good-2"));
    site.step(None);
    assert_eq!(site.reported(), (ChannelState::Downloading, ""));
    site.step(Some(Fault::Error));
    site.settle();
    assert_eq!(site.timers, [1, 2, 1].map(Timer::Backoff));
}

#[test]
fn channel_without_a_version_keeps_its_objects() {
    let mut site = Model::serving("good-1");
    site.settle_on(Target { digest: None, ..target("good-1") });

    assert_eq!(site.objects, whole("good-1"));
    assert_eq!(site.reported(), (ChannelState::Empty, "the hub has no version of this channel"));
}

#[test]
fn new_values_apply_the_version_again_and_retry_a_failed_one() {
    let mut site = Model::serving("good-1");
    for target in
        [with_secrets("good-1", ""), with_secrets("good-1", "a"), target("good-1"), with_secrets("good-1", "a")]
    {
        site.settle_on(target);
    }
    assert_eq!(site.attempts, ["good-1"]);

    site.settle_on(with_secrets("bad-2", "a"));
    site.settle_on(with_secrets("bad-2", "b"));
    assert_eq!(site.attempts.len(), 1 + 3 + 3);
}

#[test]
fn earlier_number_is_rejected_only_within_its_tag() {
    let numbered = |digest, tag: &str, number| Target { order: Some((tag.to_owned(), number)), ..target(digest) };
    let mut site = Model::new();
    site.settle_on(numbered("good-1", "canary", 9));

    site.settle_on(numbered("good-2", "canary", 8));
    assert_eq!(site.reported(), (ChannelState::Failed, OLDER_MESSAGE));
    site.settle_on(numbered("good-2", "stable", 8));
    assert_eq!(site.objects, whole("good-2"));
}

#[test]
fn removal_is_retried_waits_for_a_hold_and_is_never_repeated() {
    let channel: fleet::Channel = "shop:stable".parse().unwrap();
    let removal = Removal { channel: channel.clone(), id: "1".to_owned(), delete_data: true };
    let removal = Target { removal: Some(removal), ..Target::empty(channel) };
    let mut site = Model::serving("good-1");

    site.settle_on(Target { hold: Some("held on site"), ..removal.clone() });
    assert_eq!(site.objects, whole("good-1"));

    site.target = Some(removal.clone());
    site.run_until(|action| matches!(action, Action::Remove { .. }));
    site.step(Some(Fault::Error));
    site.settle();
    assert_eq!((&site.objects, site.stored.removed.as_deref()), (&Objects::None, Some("good-1")));

    // A hub that has been restored repeats it.
    site.settle_on(target("good-1"));
    site.settle_on(removal);
    assert_eq!(site.objects, whole("good-1"));
}

#[derive(Debug, Clone)]
enum Input {
    Step(Option<Fault>),
    Target(Box<Option<Target>>),
}

fn input() -> impl Strategy<Value = Input> {
    let fault = prop::sample::select(&[Fault::Error, Fault::PowerCutDuring, Fault::PowerCutAfter][..]);
    let choices = (prop::sample::select(&DIGESTS[..]), prop::bool::weighted(0.2), 0..2_u8, any::<bool>());
    let targets = choices.prop_map(|(digest, is_held, retry, is_arm)| Target {
        hold: is_held.then_some("held on site"),
        retry: retry.to_string(),
        architectures: vec![if is_arm { "arm64" } else { "amd64" }.to_owned()],
        ..target(digest)
    });
    prop_oneof![
        6 => prop::option::weighted(0.2, fault).prop_map(Input::Step),
        1 => prop::option::weighted(0.9, targets).prop_map(|target| Input::Target(Box::new(target))),
    ]
}

/// Checks the invariants of one step, given the record before it.
fn check_step(site: &Model, before: &Record) {
    let Record { applied, pending, failure, .. } = &site.stored;
    if let Some(applied) = applied {
        assert!(applied.digest.starts_with("good"), "a version that was never healthy counts as applied");
        assert!(site.retained.contains(&applied.digest), "the applied version cannot be restored");
        assert!(pending.is_some() || site.objects == whole(&applied.digest), "a restart would not repair the objects");
    }
    let created = |version: &Option<Version>| version.as_ref().map(|version| version.created);
    assert!(created(applied) >= created(&before.applied), "the site has moved backwards");
    assert!(failure.as_ref().is_none_or(|failure| failure.attempts <= 3), "a version was tried too often");

    if let Some(started) = pending.as_ref().filter(|_| before.pending.is_none()) {
        let target = site.pass_target.as_ref().expect("an apply has started without a target");
        assert_eq!(target.digest.as_ref(), Some(&started.digest));
        assert_eq!(target.hold, None, "an apply has started during a hold");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn site_ends_on_a_whole_version_after_any_faults(inputs in vec(input(), 0..200)) {
        let mut site = Model::new();
        for input in inputs {
            match input {
                Input::Target(target) => site.target = *target,
                Input::Step(fault) => {
                    let before = site.stored.clone();
                    site.step(fault);
                    check_step(&site, &before);
                }
            }
        }

        // The hub is lost.
        site.target = None;
        site.settle();
        prop_assert_eq!(&site.stored.pending, &None);
        if let Some(applied) = site.applied() {
            prop_assert_eq!(&site.objects, &whole(applied));
        }

        site.settle_on(target("good-9"));
        prop_assert_eq!(&site.objects, &whole("good-9"));
        prop_assert_eq!(site.reported(), (ChannelState::Current, ""));
    }
}

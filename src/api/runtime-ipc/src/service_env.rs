//! Service environment variables, shared between containers.
//!
//! Every container gets at least seven variables per Service of its namespace. Instead of listing them in its CRI config, the
//! kubelet names a version of the set in the annotation [`VERSION`], and adds [`DATA`] unless the runtime has that version
//! already. The runtime removes both annotations, and stores each Service's variables once for all versions.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, OnceLock, Weak},
};

use parking_lot::Mutex;

/// Container annotation: an opaque ID that changes whenever the variables do.
pub const VERSION: &str = "coracle.dev/service-env-version";
/// Container annotation: the output of [`ServiceEnv::encode`].
pub const DATA: &str = "coracle.dev/service-env";

/// An immutable set of Service variables. Cloning is cheap.
///
/// Each line holds the space-separated `NAME=value` pairs of one Service. They contain no whitespace, and their names start
/// with the Service's name in upper snake case. If two Services define the same name, the later line wins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceEnv(Arc<Set>);

/// A node can have as many versions as Services, so a version caches nothing whose size grows with its variables.
#[derive(Debug, Default)]
struct Set {
    lines: Vec<Arc<str>>,
    /// Computed on first use.
    summary: OnceLock<Summary>,
}

#[derive(Debug)]
struct Summary {
    /// The number of pairs in all lines.
    pairs: usize,
    /// The ascending positions of the pairs whose name is defined again later. There are rarely any.
    overridden: Vec<usize>,
}

impl Set {
    fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lines.iter().flat_map(|line| pairs(line))
    }

    fn summarize(&self) -> Summary {
        let mut positions = HashMap::new();
        let mut overridden: Vec<_> =
            self.pairs().enumerate().filter_map(|(position, (name, _))| positions.insert(name, position)).collect();
        overridden.sort_unstable();
        Summary { pairs: positions.len() + overridden.len(), overridden }
    }
}

impl PartialEq for Set {
    fn eq(&self, other: &Self) -> bool {
        self.lines == other.lines
    }
}

impl Eq for Set {}

impl ServiceEnv {
    /// Creates a set from one line per Service.
    pub fn new(lines: Vec<Arc<str>>) -> Self {
        Self(Arc::new(Set { lines, summary: OnceLock::new() }))
    }

    /// Returns the number of Services.
    pub fn service_count(&self) -> usize {
        self.0.lines.len()
    }

    /// Returns the value of a variable.
    pub fn get(&self, name: &str) -> Option<&str> {
        let first_word = name.split('_').next()?;
        let candidates = self.0.lines.iter().filter(|line| line.starts_with(first_word));
        candidates.flat_map(|line| pairs(line)).rfind(|(known, _)| *known == name).map(|(_, value)| value)
    }

    /// Returns these variables followed by `own`, with one entry per name. The last value of a name wins.
    pub fn merged_refs<'a>(&'a self, own: &'a [(String, String)]) -> Vec<(&'a str, &'a str)> {
        let own = own.iter().map(|(name, value)| (name.as_str(), value.as_str())).enumerate();
        // Searching a few names is cheaper than hashing each Service variable.
        let mut own_positions: BTreeMap<&str, usize> = BTreeMap::new();
        own_positions.extend(own.clone().map(|(position, (name, _))| (name, position)));

        let summary = self.0.summary.get_or_init(|| self.0.summarize());
        let services = self.0.pairs().enumerate().filter(|(position, (name, _))| {
            summary.overridden.binary_search(position).is_err() && !own_positions.contains_key(name)
        });
        let own = own.filter(|(position, (name, _))| own_positions.get(name) == Some(position));

        let mut merged = Vec::with_capacity(summary.pairs + own_positions.len());
        merged.extend(services.chain(own).map(|(_, pair)| pair));
        merged
    }

    /// Returns a copy of [`Self::merged_refs`].
    pub fn merged(&self, own: &[(String, String)]) -> Vec<(String, String)> {
        self.merged_refs(own).into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Returns the value of the [`DATA`] annotation.
    pub fn encode(&self) -> String {
        self.0.lines.join("\n")
    }
}

fn pairs(line: &str) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    line.split(' ').filter_map(|pair| pair.split_once('='))
}

/// The annotations name a version that no container uses. The kubelet repeats the call with [`DATA`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown version of the Service environment variables")]
pub struct UnknownVersion;

/// The runtime's index of the versions that its containers use.
#[derive(Debug, Default)]
pub struct Versions(Mutex<Index>);

#[derive(Debug, Default)]
struct Index {
    versions: HashMap<String, Weak<Set>>,
    lines: HashSet<Arc<str>>,
}

impl Versions {
    /// Removes [`VERSION`] and [`DATA`] from a container's annotations, and returns the variables that they describe.
    ///
    /// # Errors
    /// Fails if the version is unknown and the data is absent.
    pub fn take(&self, annotations: &mut HashMap<String, String>) -> Result<ServiceEnv, UnknownVersion> {
        self.resolve(annotations.remove(VERSION), annotations.remove(DATA))
    }

    /// Returns the variables of `version`. `data` is their [encoded](ServiceEnv::encode) form.
    ///
    /// # Errors
    /// As for [`Self::take`].
    pub fn resolve(&self, version: Option<String>, data: Option<String>) -> Result<ServiceEnv, UnknownVersion> {
        let Some(version) = version else { return Ok(ServiceEnv::default()) };
        let Index { versions, lines } = &mut *self.0.lock();
        if let Some(known) = versions.get(&version).and_then(Weak::upgrade) {
            return Ok(ServiceEnv(known));
        }

        let data = data.ok_or(UnknownVersion)?;
        let intern = |line: &str| lines.get(line).cloned().unwrap_or_else(|| line.into());
        let mut interned: Vec<_> = data.lines().map(intern).collect();
        interned.shrink_to_fit();
        lines.extend(interned.iter().filter(|line| Arc::strong_count(line) == 1).cloned());
        let env = ServiceEnv::new(interned);

        lines.retain(|line| Arc::strong_count(line) > 1);
        versions.retain(|_, version| version.strong_count() > 0);
        versions.insert(version, Arc::downgrade(&env.0));
        Ok(env)
    }

    /// Returns the version under which `env` can be passed on. A set that [`Self::resolve`] has not returned gets `new_version`.
    pub fn version_of(&self, env: &ServiceEnv, new_version: impl FnOnce() -> String) -> String {
        let mut index = self.0.lock();
        if let Some((version, _)) = index.versions.iter().find(|(_, known)| known.as_ptr() == Arc::as_ptr(&env.0)) {
            return version.clone();
        }

        let version = new_version();
        index.versions.insert(version.clone(), Arc::downgrade(&env.0));
        version
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(versions: &Versions, version: &str, data: Option<&str>) -> Result<ServiceEnv, UnknownVersion> {
        let data = data.map(|data| (DATA.to_owned(), data.to_owned()));
        let mut annotations = data.into_iter().chain([(VERSION.to_owned(), version.to_owned())]).collect();
        let env = versions.take(&mut annotations);
        assert_eq!(annotations, HashMap::new());
        env
    }

    #[test]
    fn later_definitions_win() {
        let lines = ["A_SERVICE_HOST=ip A_SERVICE_PORT=80 A_PORT=tcp://a", "A_SERVICE_PORT=tcp://b"];
        let env = ServiceEnv::new(lines.map(Arc::from).into());
        assert_eq!((env.get("A_SERVICE_PORT"), env.get("A"), env.get("")), (Some("tcp://b"), None, None));

        let pair = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let expected = [("A_SERVICE_HOST", "ip"), ("A_SERVICE_PORT", "tcp://b"), ("A_PORT", "own")];
        assert_eq!(env.merged(&[pair(("A_PORT", "own"))]), expected.map(pair));
    }

    #[test]
    fn each_name_appears_once_at_its_last_position() {
        let env = ServiceEnv::new(["A=1 B=1 C=1", "B=2 A=2", "A=3"].map(Arc::from).into());
        let own = [("D", "1"), ("C", "own"), ("D", "2")].map(|(name, value)| (name.to_owned(), value.to_owned()));

        assert_eq!(env.merged_refs(&own), [("B", "2"), ("A", "3"), ("C", "own"), ("D", "2")]);
        // The cached summary does not depend on a container's own variables.
        assert_eq!(env.merged_refs(&[]), [("C", "1"), ("B", "2"), ("A", "3")]);
    }

    #[test]
    fn versions_share_lines_and_expire_with_their_containers() {
        let versions = Versions::default();
        assert_eq!(resolve(&versions, "1", None), Err(UnknownVersion));

        let first = resolve(&versions, "1", Some("A_PORT=1\nB_PORT=2")).unwrap();
        assert!(Arc::ptr_eq(&first.0, &resolve(&versions, "1", None).unwrap().0));
        let second = resolve(&versions, "2", Some("B_PORT=2\nC_PORT=3")).unwrap();
        assert!(Arc::ptr_eq(&first.0.lines[1], &second.0.lines[0]));
        assert_eq!(second.encode(), "B_PORT=2\nC_PORT=3");

        drop((first, second));
        assert_eq!(resolve(&versions, "1", None), Err(UnknownVersion));
        let _third = resolve(&versions, "3", Some("D_PORT=4")).unwrap();
        let index = versions.0.lock();
        assert_eq!((index.versions.len(), index.lines.len()), (1, 1));
    }
}

//! `coracle history`.

use apimachinery::duration;
use clap::Args;
use cli_base::output::{Format, print_json};
use component_base::{Clock, SystemClock};
use rollout::history::{self, Entry};
use serde_json::json;

use super::Target;
use crate::{ClientError, table::print_table};

const DIGEST_CHARS: usize = 12;

/// Arguments of `coracle history`.
#[derive(Debug, Args)]
pub struct History {
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    target: Target,
}

impl History {
    pub(super) async fn run(self) -> Result<(), ClientError> {
        let entries = history::read(&self.target.connect().await?).await?;

        if self.format.is_json() {
            print_json(&json!(entries));
        } else {
            let headings = ["REVISION", "AGE", "STATUS", "IMAGE", "CHANGES", "AUTHOR", "COMMIT"];
            print_table(&headings, entries.into_iter().map(cells));
        }
        Ok(())
    }
}

fn cells(entry: Entry) -> [String; 7] {
    // This host's clock may be behind that of the server.
    let age = entry.created.map(|time| duration::human(duration::whole_seconds(time, SystemClock.now()).max(0)));
    let images: Vec<_> = entry.images.iter().map(|image| abbreviate(image)).collect();
    [
        entry.revision.to_string(),
        age.unwrap_or_default(),
        entry.status.to_owned(),
        images.join(" "),
        entry.changes.join(", "),
        entry.author.unwrap_or_default(),
        entry.commit.unwrap_or_default(),
    ]
}

/// Shortens a reference with a digest to its last path segment and the start of the digest.
fn abbreviate(image: &str) -> String {
    let Some((repository, digest)) = image.split_once("@sha256:") else { return image.to_owned() };
    let name = repository.rsplit('/').next().unwrap_or(repository);
    format!("{name}@{}", digest.get(..DIGEST_CHARS).unwrap_or(digest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_references_with_a_digest_are_abbreviated() {
        assert_eq!(abbreviate("registry.example/default/shop@sha256:0123456789abcdef"), "shop@0123456789ab");
        assert_eq!(abbreviate("registry.example/shop:v1"), "registry.example/shop:v1");
    }
}

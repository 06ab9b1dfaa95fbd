//! Shows the progress of `coracle image import` on stderr.

use std::{convert::Infallible, time::Duration};

use cli_base::output::print_hint;
use cri::{PullProgress, labels};
use indicatif::{ProgressBar, ProgressFinish};

use super::{ImageServiceClient, verbose_status};

/// CRI has no stream of pull progress, so it is sampled. The import's result does not wait for a sample.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Shows a spinner on a terminal, and otherwise a line for each change, until the future is dropped.
pub async fn show(mut images: ImageServiceClient<cri::Transport>, name: &str) -> Infallible {
    let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    spinner.set_message(format!("importing {name}"));
    let mut shown = None;
    loop {
        spinner.tick();
        tokio::time::sleep(SAMPLE_INTERVAL).await;

        let info = verbose_status(&mut images, name).await.unwrap_or_default();
        let progress = info.get(labels::PULL_PROGRESS).and_then(|value| PullProgress::decode(value));
        let Some(progress) = progress.filter(|progress| shown != Some(*progress)) else { continue };
        shown = Some(progress);

        let message = format!("importing {name}: {progress}");
        if spinner.is_hidden() {
            print_hint(&message);
        } else {
            spinner.set_message(message);
        }
    }
}

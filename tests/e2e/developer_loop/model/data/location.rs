//! The locations that apps write to, in the notation of the guest `probe-writes`.
//!
//! All apps draw from the same few names, so they overwrite their own values, and would overwrite each other's in shared storage.

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};

/// The mount path of a declared volume.
pub const VOLUME_PATH: &str = "/volume";
/// A file of the Linux app's image, which that app can overwrite.
pub const SHIPPED_FILE: &str = "static/page.html";

const NAMES: [&str; 4] = ["db.sqlite3", "page.html", "state.json", ".secret"];
/// The last has the separators of overlayfs's mount options.
const DIRECTORIES: [&str; 5] = ["data", "uploads", "static", ".state", "a,b:c"];
const DEPTH_MAX: usize = 2;
const KEY_VALUE_STORES: [&str; 2] = ["default", "sessions"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Rows,
    Blobs,
    Keys,
    /// Files at [`VOLUME_PATH`].
    Volume,
    /// Files that the project does not declare.
    Files,
}

impl Storage {
    /// Draws a location. `files_root` is the directory that the app can write to, without a trailing slash.
    pub fn draw_location(self, files_root: &str, random: &mut StdRng) -> String {
        let name = NAMES.choose(random).expect("a name");
        match self {
            Self::Rows => format!("rows/{name}"),
            Self::Blobs => format!("blobs/{name}"),
            Self::Keys => format!("keys/{}/{name}", KEY_VALUE_STORES.choose(random).expect("a store")),
            Self::Volume => format!("files{VOLUME_PATH}/{name}"),
            Self::Files => {
                let depth = random.random_range(0..=DEPTH_MAX);
                let dirs: String = DIRECTORIES.sample(random, depth).flat_map(|dir| [dir, "/"]).collect();
                format!("files{files_root}/{dirs}{name}")
            }
        }
    }
}

/// Returns the path of a location of [`Storage::Files`].
pub fn undeclared_path(location: &str) -> Option<&str> {
    location.strip_prefix("files").filter(|path| !path.starts_with(VOLUME_PATH))
}

//! Adds the volume at `/` to a project file, after an app's files have moved into it.

use std::fs;

use pod_annotations::written_files::ROOT;

use super::{FILE_NAME, ProjectFile, current_project};
use crate::Error;

/// Appends the volume with `claim` to the file of the current project. Returns `false` if that does not describe `app` at its top
/// level, has the volume, or cannot take another table. The app mounts the volume in any case.
///
/// # Errors
/// Fails if the file is not writable.
pub fn add(app: &str, claim: &str) -> Result<bool, Error> {
    let path = current_project()?.join(FILE_NAME);
    // Its bytes must stay as they are, so a file in another encoding is left alone.
    let Ok(text) = fs::read_to_string(&path) else { return Ok(false) };
    let Some(text) = with_volume(&text, app, claim, |text| ProjectFile::parse(&path, text, None).ok()) else {
        return Ok(false);
    };

    fs::write(&path, text).map_err(Error::file(&path))?;
    Ok(true)
}

fn with_volume(text: &str, app: &str, claim: &str, parse: impl Fn(&str) -> Option<ProjectFile>) -> Option<String> {
    let parse = |text: &str| parse(text.trim_start_matches('\u{feff}'));
    let file = parse(text).filter(|file| file.name.as_deref() == Some(app))?;
    if file.settings.volumes.values().any(|volume| volume.path.0 == ROOT) {
        return None;
    }

    let name = claim.strip_prefix(&format!("{app}-"))?;
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let table = format!(
        "\n\n# Keeps all files that the app writes outside its other volumes.\n[volumes.{name}]\npath = \"{ROOT}\"\n"
    );
    let text = text.trim_end().to_owned() + &table.replace('\n', newline);
    parse(&text).map(|_| text)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn added(text: &str) -> Option<String> {
        with_volume(text, "shop", "shop-files", |text| {
            ProjectFile::parse(Path::new("/shop/coracle.toml"), text, None).ok()
        })
    }

    #[test]
    fn volume_is_appended_once_with_the_line_ends_of_the_file() {
        let text = added("\u{feff}# Mine.\r\nport = 80").unwrap();

        assert!(text.starts_with("\u{feff}# Mine.\r\nport = 80\r\n\r\n#"), "{text:?}");
        assert!(text.ends_with("\r\n[volumes.files]\r\npath = \"/\"\r\n"), "{text:?}");
        assert_eq!(added(&text), None);
    }

    #[test]
    fn file_of_another_app_or_with_an_inline_table_is_unchanged() {
        assert_eq!(added("name = \"blog\""), None);
        assert_eq!(added("volumes = { data = { path = \"/data\" } }"), None);
    }
}

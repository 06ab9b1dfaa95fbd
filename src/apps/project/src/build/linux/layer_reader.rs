//! Reads the layers that a container engine has built.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use build_context::{Credential, Filter};
use flate2::bufread::MultiGzDecoder;

use crate::Error;

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const ZSTD_MAGIC: &[u8] = b"\x28\xb5\x2f\xfd";
/// The directories of a system's packages, which have the private keys of their tests and examples.
const SYSTEM_DIRS: &str = "/bin /go/pkg /lib /lib64 /opt/java /sbin /usr/bin /usr/include /usr/lib /usr/lib64 /usr/libexec \
    /usr/local/bin /usr/local/bundle /usr/local/cargo /usr/local/go /usr/local/lib /usr/sbin /usr/share/doc";
/// The names below which packages are installed anywhere.
const PACKAGE_NAMES: &str = ".cache .cargo gems node_modules site-packages ssl-cert-snakeoil.key vendor";

/// Checks every file of a layer. A later layer that deletes a file does not remove it from the image.
///
/// # Errors
/// Fails if the layer is unreadable or has a credential.
pub fn check(filter: &Filter, layer: &Path) -> Result<(), Error> {
    let mut archive = open(layer).map_err(Error::file(layer))?;
    for entry in archive.entries().map_err(Error::file(layer))? {
        let entry = entry.map_err(Error::file(layer))?;
        let path = format!("/{}", String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./"));
        match filter.check(&path, entry) {
            Err(build_context::Error::Credential { credential: Credential::PrivateKey, .. })
                if is_of_package(&path) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns the layer's `/etc/passwd`, if it has one.
pub fn read_passwd(layer: &Path) -> io::Result<Option<String>> {
    for entry in open(layer)?.entries()? {
        let entry = entry?;
        if Path::new("/").join(entry.path()?) == Path::new("/etc/passwd") {
            return io::read_to_string(entry).map(Some);
        }
    }
    Ok(None)
}

fn is_of_package(path: &str) -> bool {
    SYSTEM_DIRS.split(' ').any(|dir| Path::new(path).starts_with(dir))
        || path.split('/').any(|name| PACKAGE_NAMES.split(' ').any(|known| known == name))
}

fn open(layer: &Path) -> io::Result<tar::Archive<Box<dyn Read>>> {
    let mut file = BufReader::new(File::open(layer)?);
    let start = file.fill_buf()?;
    let content: Box<dyn Read> = if start.starts_with(GZIP_MAGIC) {
        Box::new(MultiGzDecoder::new(file))
    } else if start.starts_with(ZSTD_MAGIC) {
        Box::new(zstd::Decoder::with_buffer(file)?)
    } else {
        Box::new(file)
    };
    Ok(tar::Archive::new(content))
}

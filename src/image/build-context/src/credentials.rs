//! Recognizes private keys and the credentials of clusters by their content.

use std::{
    fmt, fs,
    io::{self, Read},
    path::Path,
    sync::LazyLock,
};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use memchr::memmem;
use regex::bytes::{Regex, RegexBuilder};

use crate::{Error, Filter, Listing, Omission, rules::is_registry_setting};

/// Only the start of a larger file is examined. A project without a Dockerfile is limited to the same size.
const SCANNED_BYTES_MAX: u64 = 256 << 20;
/// A binary could have the content of a smaller file by chance.
const EMBEDDED_BYTES_MIN: u64 = 12;
const UTF_16_BOM: &[u8] = b"\xff\xfe";

/// The start of a format whose only purpose can be to hold a credential: PEM, DER, PuTTY, age, Coracle's tokens and key files, a
/// JWT, a kubeconfig or Kubernetes object, a JWK and a Google service account.
static CREDENTIAL_FILE: LazyLock<Regex> = LazyLock::new(|| {
    compile(
        r#"(?x) \A (\xef\xbb\xbf)? \s* (
            -----BEGIN | Bag\ Attributes | \x30[\x2e-\x82] | PuTTY | \#\ created: | AGE-SECRET | coracle(1\.|-) | eyJ
            | (---\s+)? (apiVersion|clusters|contexts|current-context|kind|users):
            | \{\s*"(apiVersion|crv|keys|kind|kty|private_key|type)"
        )"#,
    )
});

static SIGNATURES: LazyLock<Vec<Signature>> = LazyLock::new(|| {
    let pem_header = r"-----BEGIN\ [A-Z0-9\ ]*PRIVATE\ KEY(\ BLOCK)?-----";
    // The body may be in a string literal of any language, and follow the headers of an encrypted key.
    let pem = format!(
        r#"(?x) {pem_header} (\\[nr] | [\s"'`+,\\] | (Comment|DEK-Info|Proc-Type|Version):[^\n\\]*)* [A-Za-z0-9+/]{{60}}"#
    );
    // PKCS #8, PKCS #1, SEC 1 and PKCS #12.
    let der = r"(?s)\A\x30(\x82..|\x81.|.)\x02\x01(\x00\x30.\x06|\x00\x02\x82|\x01\x04|\x03\x30)";
    let kubeconfig = [r#"\busers"?:"#, r#"\bclusters"?:"#, r#"\b(client-key-data|password|token)"?:"#];

    vec![
        Signature::inconclusive(Credential::Kubeconfig, &kubeconfig),
        Signature::conclusive(Credential::Token, &[r"coracle1\.[a-z0-9]{6}\.[a-z0-9]{32,}\.[0-9a-f]{64}"]),
        Signature::inconclusive(Credential::ClusterKeys, &[r"\Acoracle-(keys|snapshot) \d"]),
        Signature::inconclusive(Credential::PrivateKey, &[pem_header]),
        Signature::conclusive(Credential::PrivateKey, &[&pem]),
        Signature::conclusive(Credential::PrivateKey, &[der]),
        Signature::conclusive(Credential::PrivateKey, &[r#""kty" *:"#, r#""d" *: *"[\w-]{43,}""#]),
        Signature::conclusive(Credential::PrivateKey, &[r"\APuTTY-User-Key-File-"]),
        Signature::conclusive(Credential::PrivateKey, &["AGE-SECRET-KEY-1[0-9A-Z]{58}"]),
    ]
});

/// Base64 text that starts like a credential, as in a Secret or a variable of CI. One pattern for each is faster to search for.
static BASE64: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    // Each has a multiple of three bytes, so that its encoding does not depend on what follows.
    let starts = ["-----BEGI", "apiVersio", "clusters:", "coracl", "eyJ", "{\n ", "{\"a", "{\"k", "{\"t"];
    Vec::from(
        starts.map(|start| compile(&format!(r"{}[A-Za-z0-9+/]{{40}}(\r?\n *|[A-Za-z0-9+/])*", STANDARD.encode(start)))),
    )
});

/// A literal token in the settings of a package manager.
static REGISTRY_TOKEN: LazyLock<Regex> =
    LazyLock::new(|| compile(r#"(?m)^[^#;\n]*(_auth|_authToken|_password|npmAuthToken)"? *[=:] *["']?[\w+/-]{8}"#));

/// Captures the claims.
static JWT: LazyLock<Regex> = LazyLock::new(|| compile(r"eyJ[\w-]+\.(eyJ[\w-]+)\.[\w-]{40}"));
/// The prefix of the subject in the token of a ServiceAccount.
const SERVICE_ACCOUNT_SUBJECT: &str = "system:serviceaccount:";

/// A kind of secret that is recognized by its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Credential {
    /// A kubeconfig with a token, a password or a client key.
    Kubeconfig,
    /// A join token, a site token or the token of a ServiceAccount.
    Token,
    /// A cluster's encryption keys, or a snapshot.
    ClusterKeys,
    /// A private key, such as the one that signs a channel.
    PrivateKey,
    /// The token of a package registry. It counts only in a finished image, since a Dockerfile's earlier stages need it.
    RegistryToken,
}

/// Patterns that together identify a credential.
struct Signature {
    credential: Credential,
    patterns: Vec<Regex>,
    /// Whether they count outside a [`CREDENTIAL_FILE`]. Libraries have the header of a PEM block as a string, and manuals
    /// have examples of kubeconfigs.
    is_conclusive: bool,
}

/// A credential in a file.
struct Finding {
    credential: Credential,
    /// Whether the file has no other purpose, so that the app is complete without it.
    is_whole_file: bool,
}

impl Filter {
    /// Moves the files of credentials to the omitted ones.
    ///
    /// # Errors
    /// Fails if a file is unreadable, or has a credential among other content, as source code or a page would.
    pub fn screen(&self, listing: &mut Listing) -> Result<(), Error> {
        for (path, file) in &listing.files {
            let name = self.name(&listing.root.join(path));
            let content = fs::File::open(&file.host).and_then(read).map_err(Error::read(&file.host))?;
            match self.find(&name, &content) {
                Some(Finding { credential, is_whole_file: true }) => {
                    listing.omitted.insert(path.clone(), Omission::Credential(credential));
                }
                Some(Finding { credential, .. }) => return Err(Error::Credential { path: name, credential }),
                None => {}
            }
        }

        listing.files.retain(|path, _| !listing.omitted.contains_key(path));
        Ok(())
    }

    /// Checks a file that a build has already put into an image. `name` is its path for errors and for `build.include`.
    ///
    /// # Errors
    /// Fails if it is unreadable, or has a credential.
    pub fn check(&self, name: &str, content: impl Read) -> Result<(), Error> {
        let path = Path::new(name);
        let content = read(content).map_err(Error::read(path))?;
        let has_token = is_registry_setting(path) && !self.names(path) && REGISTRY_TOKEN.is_match(&content);

        let found = self.find(name, &content).map(|finding| finding.credential);
        match found.or(has_token.then_some(Credential::RegistryToken)) {
            Some(credential) => Err(Error::Credential { path: name.to_owned(), credential }),
            None => Ok(()),
        }
    }

    /// Checks a binary that was compiled from the project of `listing`. Compilers embed files regardless of this filter.
    ///
    /// # Errors
    /// Fails like [`Self::check`], and if the binary has the content of an omitted file.
    pub fn check_binary(&self, name: &str, host: &Path, listing: &Listing) -> Result<(), Error> {
        let binary = fs::read(host).map_err(Error::read(host))?;
        // `build.exclude` lists the files that the app does not read at run time, so it may well embed them.
        for (path, &omission) in listing.omitted.iter().filter(|(_, omission)| **omission != Omission::Excluded) {
            let file = listing.root.join(path);
            let sizes = EMBEDDED_BYTES_MIN..binary.len() as u64;
            let could_fit = file.metadata().is_ok_and(|metadata| metadata.is_file() && sizes.contains(&metadata.len()));
            if could_fit && fs::read(file).is_ok_and(|content| memmem::find(&binary, &content).is_some()) {
                return Err(Error::Embedded { path: path.clone(), omission });
            }
        }
        self.check(name, binary.as_slice())
    }

    /// Checks a file of this host under `name`.
    ///
    /// # Errors
    /// Fails like [`Self::check`].
    pub fn check_file(&self, name: &str, host: &Path) -> Result<(), Error> {
        self.check(name, fs::File::open(host).map_err(Error::read(host))?)
    }

    fn find(&self, name: &str, content: &[u8]) -> Option<Finding> {
        // PowerShell's `>` writes UTF-16.
        let text = content.starts_with(UTF_16_BOM).then(|| fs_utils::text::decode(content).ok()).flatten();
        let content = text.as_ref().map_or(content, String::as_bytes);

        let mut is_whole_file = CREDENTIAL_FILE.is_match(content);
        let mut credentials = Vec::from_iter(identify(content));
        for encoded in BASE64.iter().flat_map(|pattern| pattern.find_iter(content)) {
            is_whole_file |= encoded.start() == 0;
            credentials.extend(identify(&decode_base64(encoded.as_bytes())));
        }

        let credential = credentials.into_iter().min()?;
        let is_allowed = credential == Credential::PrivateKey && self.names(Path::new(name));
        (!is_allowed).then_some(Finding { credential, is_whole_file })
    }
}

impl Credential {
    /// Returns the ways to fix the file at `path`.
    pub(crate) fn advice(self, path: &str) -> String {
        let advice = "remove it, or leave the file out with an ignore file or Spin's `exclude_files`. An app can get it from \
                      `coracle secret set`";
        match self {
            Self::PrivateKey | Self::RegistryToken => {
                format!("{advice}. If it is not secret, add {path:?} to `build.include` of coracle.toml")
            }
            Self::Kubeconfig | Self::Token | Self::ClusterKeys => advice.to_owned(),
        }
    }
}

impl fmt::Display for Credential {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Kubeconfig => "the credentials of a kubeconfig",
            Self::Token => "a token for a cluster",
            Self::ClusterKeys => "a cluster's keys or snapshot",
            Self::PrivateKey => "a private key",
            Self::RegistryToken => "the token of a package registry",
        })
    }
}

impl Signature {
    fn conclusive(credential: Credential, patterns: &[&str]) -> Self {
        Self { credential, patterns: patterns.iter().copied().map(compile).collect(), is_conclusive: true }
    }

    fn inconclusive(credential: Credential, patterns: &[&str]) -> Self {
        Self { is_conclusive: false, ..Self::conclusive(credential, patterns) }
    }
}

/// Prefers a cluster's credential to a private key, which `build.include` could allow.
fn identify(content: &[u8]) -> Option<Credential> {
    let is_credential_file = CREDENTIAL_FILE.is_match(content);
    let applies = |signature: &&Signature| is_credential_file || signature.is_conclusive;
    let matches = |signature: &&Signature| signature.patterns.iter().all(|pattern| pattern.is_match(content));
    let matched = SIGNATURES.iter().filter(applies).filter(matches).map(|signature| signature.credential);
    matched.chain(has_service_account_token(content).then_some(Credential::Token)).min()
}

/// `text` has no padding, and may have line breaks.
fn decode_base64(text: &[u8]) -> Vec<u8> {
    let mut digits = Vec::from_iter(text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()));
    digits.resize(digits.len().next_multiple_of(4), b'A');
    STANDARD.decode(digits).unwrap_or_default()
}

fn has_service_account_token(content: &[u8]) -> bool {
    let mut claims = JWT.captures_iter(content).filter_map(|token| URL_SAFE_NO_PAD.decode(&token[1]).ok());
    claims.any(|claims| String::from_utf8_lossy(&claims).contains(SERVICE_ACCOUNT_SUBJECT))
}

fn compile(pattern: &str) -> Regex {
    RegexBuilder::new(pattern).unicode(false).build().expect("the pattern is valid")
}

fn read(file: impl Read) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    file.take(SCANNED_BYTES_MAX).read_to_end(&mut content)?;
    Ok(content)
}

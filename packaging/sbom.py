#!/usr/bin/env python3
"""Writes a CycloneDX SBOM and the licence texts of everything that is linked into the binary."""

import argparse
import hashlib
import json
import re
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote

LICENSE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
SOURCE_SUFFIXES = {".c", ".h", ".py", ".rs", ".sh", ".toml"}
# The packages that adapters/javascript/guest imports.
ENGINE_PACKAGES = ["@noble/ciphers", "unenv", "unorm", "urlpattern-polyfill"]
PREAMBLE = """\
Coracle includes the software below. The binary is statically linked with libseccomp, which is licensed under the
LGPL 2.1. To link it with another version, install that version and run `make dist` in Coracle's source.
"""


@dataclass
class Component:
    name: str
    version: str
    license: str
    purl_type: str = "generic"
    sha256: str | None = None
    license_files: list[Path] = field(default_factory=list)

    def to_cyclonedx(self, kind: str) -> dict[str, object]:
        purl = f"pkg:{self.purl_type}/{quote(self.name)}@{quote(self.version)}"
        return {
            "type": kind,
            "bom-ref": purl,
            "name": self.name,
            "version": self.version,
            "purl": purl,
            "licenses": [{"expression": self.license}],
            "hashes": [{"alg": "SHA-256", "content": self.sha256}] if self.sha256 else [],
        }


def output(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def license_files(crate: Path) -> list[Path]:
    """Includes the licences of C and C++ libraries that the crate bundles."""
    paths = (path for pattern in ("*", "*/*") for path in crate.glob(pattern))
    named = (path for path in paths if LICENSE_FILE.match(path.name) and path.suffix not in SOURCE_SUFFIXES)
    return sorted(path for path in named if path.is_file())


def crates(target: str) -> list[Component]:
    # Unlike `cargo metadata`, `cargo tree` resolves features as a build does.
    selection = ["--package=coracle", "--edges=normal,no-proc-macro", f"--target={target}"]
    tree = output("cargo", "tree", "--locked", "--prefix=none", *selection)
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))

    entry = r'name = "(.+)"\nversion = "(.+)"\nsource = .+\nchecksum = "(.+)"'
    checksums = {(name, version): sha for name, version, sha in re.findall(entry, Path("Cargo.lock").read_text())}

    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}"))
    found = []
    for package in metadata["packages"]:
        key = (package["name"], package["version"])
        if package["source"] and key in linked:
            # Old manifests separate alternatives with a slash.
            expression = re.sub(r"\s*/\s*", " OR ", package["license"] or "LicenseRef-see-license-file")
            files = license_files(Path(package["manifest_path"]).parent)
            found.append(Component(*key, expression, "cargo", checksums.get(key), files))
    return sorted(found, key=lambda crate: (crate.name, crate.version))


def npm_package(project: Path, name: str) -> Component:
    directory = project / "node_modules" / name
    package = json.loads((directory / "package.json").read_text())
    expression = package["license"].replace(" or ", " OR ")
    return Component(name, package["version"], expression, "npm", None, license_files(directory))


def dashboard_libraries() -> list[Component]:
    web = Path("src/cmd/dashboard/web")
    # esbuild only bundles the others, and none of their own dependencies ends up in the page.
    names = json.loads((web / "package.json").read_text())["dependencies"].keys() - {"esbuild"}
    return [npm_package(web, name) for name in sorted(names)]


def javascript_engine() -> list[Component]:
    """componentize-js supplies StarlingMonkey as a binary, and does not state the versions of its parts."""
    adapter = Path("adapters/javascript")
    compiler = adapter / "node_modules/@bytecodealliance/componentize-js"
    version = f"componentize-js-{json.loads((compiler / 'package.json').read_text())['version']}"
    return [
        *(npm_package(adapter, name) for name in ENGINE_PACKAGES),
        Component("StarlingMonkey", version, "Apache-2.0 WITH LLVM-exception", license_files=[compiler / "LICENSE"]),
        Component("SpiderMonkey", version, "MPL-2.0", license_files=[Path("/usr/share/common-licenses/MPL-2.0")]),
        Component("OpenSSL", version, "Apache-2.0"),
    ]


def license_texts(components: list[Component]) -> str:
    users: dict[str, list[str]] = {}
    for component in components:
        for path in component.license_files:
            users.setdefault(path.read_text(errors="replace").strip(), []).append(component.name)

    summary = "".join(f"{component.name} {component.version}: {component.license}\n" for component in components)
    texts = (f"==== {', '.join(sorted(set(names)))}\n\n{text}\n" for text, names in users.items())
    return "\n".join([PREAMBLE, summary, *texts])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target", required=True, help="Rust target of the binary")
    for name in ("version", "libseccomp", "gcc"):
        parser.add_argument(f"--{name}", required=True, metavar="VERSION")
    for name in ("binary", "sbom", "licenses"):
        parser.add_argument(f"--{name}", required=True, type=Path)
    parser.add_argument("--javascript-engine", action="store_true", help="the package includes it")
    arguments = parser.parse_args()

    lgpl = Path("/usr/share/common-licenses/LGPL-2.1")
    components = [
        Component("libseccomp", arguments.libseccomp, "LGPL-2.1-only", license_files=[lgpl]),
        Component("libgcc", arguments.gcc, "GPL-3.0-or-later WITH GCC-exception-3.1"),
        Component("libstdc++", arguments.gcc, "GPL-3.0-or-later WITH GCC-exception-3.1"),
        Component("rust-std", output("rustc", "--version").split()[1], "MIT OR Apache-2.0"),
        *crates(arguments.target),
        *dashboard_libraries(),
        *(javascript_engine() if arguments.javascript_engine else []),
    ]
    digest = hashlib.sha256(arguments.binary.read_bytes()).hexdigest()
    coracle = Component("coracle", arguments.version, "Apache-2.0", sha256=digest)

    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": coracle.to_cyclonedx("application")},
        "components": [component.to_cyclonedx("library") for component in components],
    }
    arguments.sbom.write_text(json.dumps(sbom, indent=1) + "\n")
    arguments.licenses.write_text(license_texts(components), encoding="utf-8")


if __name__ == "__main__":
    main()

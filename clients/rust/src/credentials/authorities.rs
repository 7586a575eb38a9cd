//! Reads the certificate authorities in a PEM file.
//!
//! Such a file is often a bundle that others maintain. One certificate that cannot be read must not
//! keep the rest from being used.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use tokio_rustls::rustls::{
    RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

/// The beginning of each section.
const BEGIN: &[u8] = b"-----BEGIN ";

/// The unreadable certificates of each file that were logged last. The files are read again and
/// again.
static LOGGED: Mutex<BTreeMap<PathBuf, Vec<String>>> = Mutex::new(BTreeMap::new());

/// Returns the readable certificates in `pem`, the content of the file at `path`. Logs a warning
/// for the others, once.
///
/// # Errors
/// If no certificate is readable: why.
pub fn authorities(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let (mut readable, mut unreadable) = (Vec::new(), Vec::new());
    for (nth, certificate) in (1..).zip(sections(pem).filter_map(read)) {
        match certificate {
            Ok(certificate) => readable.push(certificate),
            Err(why) => unreadable.push(format!("certificate {nth}: {why}")),
        }
    }
    if readable.is_empty() {
        unreadable.push("it has no readable certificate".into());
        return Err(unreadable.join("; "));
    }
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    let last = logged.entry(path.to_owned()).or_default();
    if *last != unreadable {
        for why in &unreadable {
            tracing::warn!(file = %path.display(), "{why}; using the other CA certificates");
        }
        *last = unreadable;
    }
    Ok(readable)
}

/// Splits a file before each section. A section without an end then does not spoil the next one.
fn sections(pem: &[u8]) -> impl Iterator<Item = &[u8]> {
    let begins = |at: &usize| pem[*at..].starts_with(BEGIN);
    let mut begins = (0..pem.len()).filter(begins).peekable();
    std::iter::from_fn(move || {
        let begin = begins.next()?;
        Some(&pem[begin..begins.peek().copied().unwrap_or(pem.len())])
    })
}

/// Reads the certificate in a section. `None` if the section is something else, such as a key.
fn read(section: &[u8]) -> Option<Result<CertificateDer<'static>, String>> {
    let read = CertificateDer::pem_slice_iter(section).next()?;
    Some(read.map_err(|error| error.to_string()).and_then(|certificate| {
        let added = RootCertStore::empty().add(certificate.clone());
        added.map(|()| certificate).map_err(|error| error.to_string())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate() -> String {
        rcgen::generate_simple_self_signed(["larder".to_owned()]).unwrap().cert.pem()
    }

    #[test]
    fn one_unreadable_certificate_does_not_hide_the_others() {
        let (first, second) = (certificate(), certificate());
        let begin = "-----BEGIN CERTIFICATE-----\n";
        let whole = |middle: &str| format!("# a comment\n{first}{middle}{second}");
        for middle in [
            // No certificate, no Base64, no end, and no beginning.
            format!("{begin}AAAA\n-----END CERTIFICATE-----\n"),
            format!("{begin}?!\n-----END CERTIFICATE-----\n"),
            format!("{begin}AAAA\n"),
            "-----BEGIN CERTIFICATE\n".to_owned(),
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n".to_owned(),
        ] {
            let found = authorities(Path::new("bundle"), whole(&middle).as_bytes()).unwrap();
            assert_eq!(found.len(), 2, "{middle}");
        }
        let windows = whole("").replace('\n', "\r\n");
        assert_eq!(authorities(Path::new("bundle"), windows.as_bytes()).unwrap().len(), 2);
    }

    #[test]
    fn a_file_without_a_readable_certificate_is_refused() {
        let broken = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        for (pem, part) in [("", "no readable certificate"), (broken, "certificate 1: ")] {
            let why = authorities(Path::new("ca.crt"), pem.as_bytes()).unwrap_err();
            assert!(why.contains(part), "{why}");
        }
    }
}

use std::{sync::Barrier, thread};

use super::*;

fn cache(folder: &Path) -> Cache {
    Cache {
        root: folder.to_owned(),
        name: "models--acme--tiny".to_owned(),
    }
}

/// The metadata that the Hub would return for a file with these contents.
fn found(contents: &[u8]) -> FileMetadata {
    let digest = aws_lc_rs::digest::digest(&SHA256, contents);
    let etag = digest.as_ref().iter().map(|byte| format!("{byte:02x}"));
    FileMetadata::named(etag.collect())
}

/// Concurrent downloads of the same file must succeed without a file lock, because on some shared
/// file systems locks don't work across machines.
#[test]
fn several_may_fetch_the_same_at_once_without_a_lock() {
    let folder = tempfile::tempdir().unwrap();
    let cache = cache(folder.path());
    let contents: Vec<u8> = (0..100_000_u32).map(|at| (at % 251) as u8).collect();
    let (found, all_begin) = (found(&contents), Barrier::new(4));
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let done = cache.fill_unlocked(&found, |file| {
                    let have = file.metadata().unwrap().len() as usize;
                    all_begin.wait();
                    for part in contents[have..].chunks(1000) {
                        file.write_all(part).unwrap();
                    }
                    Ok(())
                });
                done.unwrap();
            });
        }
    });
    let blobs = cache.at("blobs");
    assert_eq!(fs::read(blobs.join(&found.etag)).unwrap(), contents);
    assert_eq!(
        fs::read_dir(blobs).unwrap().count(),
        1,
        "nothing is left over"
    );
}

#[test]
fn a_download_goes_on_where_another_broke_off() {
    let folder = tempfile::tempdir().unwrap();
    let (cache, found) = (cache(folder.path()), found(b"first second"));
    let broken = cache.fill(&found, |file| {
        file.write_all(b"first ").unwrap();
        Err(Error::io(Path::new("network"))(
            io::ErrorKind::TimedOut.into(),
        ))
    });
    assert!(broken.unwrap_err().to_string().starts_with("network"));
    cache
        .fill(&found, |file| {
            assert_eq!(file.metadata().unwrap().len(), 6);
            file.write_all(b"second").map_err(Error::io(Path::new("")))
        })
        .unwrap();
    let blobs = cache.at("blobs");
    assert_eq!(fs::read(blobs.join(&found.etag)).unwrap(), b"first second");
    assert_eq!(fs::read_dir(blobs).unwrap().count(), 1);
}

#[test]
fn a_corrupt_partial_download_is_discarded_after_it_fails_verification() {
    let folder = tempfile::tempdir().unwrap();
    let (cache, found) = (cache(folder.path()), found(b"first second"));
    let blobs = cache.at("blobs");
    fs::create_dir_all(&blobs).unwrap();
    fs::write(blobs.join(format!("{}.incomplete", found.etag)), "fxrst ").unwrap();
    let fetch = || {
        cache.fill(&found, |file| {
            let have = file.metadata().unwrap().len() as usize;
            let rest = &b"first second"[have..];
            file.write_all(rest).map_err(Error::io(Path::new("")))
        })
    };
    let error = fetch().unwrap_err().to_string();
    assert!(error.contains("has SHA-256"), "{error}");
    fetch().unwrap();
}

/// A download must pass verification if its ETag is the file's Git object id in a SHA-256
/// repository. The id was computed with `printf 'blob 4\0tiny' | sha256sum`.
#[test]
fn a_git_object_id_is_accepted_as_an_etag() {
    let folder = tempfile::tempdir().unwrap();
    let cache = cache(folder.path());
    let name = "9c79e2278c6532ea58c1bc4f620a86d824a495da0658f2e45f2a041ec22c4b48";
    let fill = |contents: &'static [u8]| {
        let found = FileMetadata::named(name.to_owned());
        cache.fill(&found, |file| {
            file.write_all(contents).map_err(Error::io(Path::new("")))
        })
    };
    let error = fill(b"tinz").unwrap_err().to_string();
    assert!(error.contains("has SHA-256"), "{error}");
    fill(b"tiny").unwrap();
}

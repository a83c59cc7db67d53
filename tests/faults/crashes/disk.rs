//! Records what a crash would leave on the disk, before each durable write of a command in turn.

use std::{
    collections::{BTreeMap, HashSet},
    fs,
    io::{Read as _, Write as _},
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use serde_json::Value;

use crate::fixtures::Bench;

#[derive(Clone, PartialEq, Eq, Hash)]
enum Entry {
    Folder,
    File(Vec<u8>),
    Link(PathBuf),
}

/// The content of a folder that has the local `runs` and the `store`.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct DiskImage(BTreeMap<PathBuf, Entry>);

impl DiskImage {
    pub(super) fn read(root: &Path) -> Self {
        let mut image = Self::default();
        image.add_folder(root, Path::new(""));
        image
    }

    fn add_folder(&mut self, root: &Path, folder: &Path) {
        for entry in fs::read_dir(root.join(folder)).unwrap() {
            let entry = entry.unwrap();
            let path = folder.join(entry.file_name());
            // No run depends on its logs, and SQLite rebuilds its index after a crash.
            if path.ends_with("logs") || path.to_string_lossy().ends_with("-shm") {
                continue;
            }
            let kind = entry.file_type().unwrap();
            if kind.is_dir() {
                self.add_folder(root, &path);
                self.0.insert(path, Entry::Folder);
            } else if kind.is_symlink() {
                let target = fs::read_link(entry.path()).unwrap();
                self.0.insert(path, Entry::Link(target));
            } else {
                let bytes = fs::read(entry.path()).unwrap();
                self.0.insert(path, Entry::File(bytes));
            }
        }
    }

    pub(super) fn write(&self, root: &Path) {
        fs::create_dir_all(root.join("store")).unwrap();
        for (path, entry) in &self.0 {
            let path = root.join(path);
            match entry {
                Entry::Folder => fs::create_dir_all(path),
                Entry::File(bytes) => fs::write(path, bytes),
                Entry::Link(target) => std::os::unix::fs::symlink(target, path),
            }
            .unwrap();
        }
    }

    /// Returns what is left if the machine's own disk is lost too.
    pub(super) fn only_store(&self) -> Self {
        let mut store = self.clone();
        store.0.retain(|path, _| path.starts_with("store"));
        store
    }

    /// Returns the manifest of a stored run, or null.
    pub(super) fn manifest(&self, run: &str) -> Value {
        match self.0.get(&Path::new("store").join(run).join("run.json")) {
            Some(Entry::File(json)) => serde_json::from_slice(json).unwrap(),
            _ => Value::Null,
        }
    }

    /// Lists the paths, to describe the moment of a crash.
    pub(super) fn describe(&self) -> String {
        let paths = self.0.keys().filter(|path| path.components().count() <= 4);
        let paths = paths.filter(|path| !is_blob(path));
        format!("{:#?}", Vec::from_iter(paths))
    }

    /// Omits what no later command reads: the content of unfinished folders, which have hidden names,
    /// and the blobs that no manifest names.
    fn without_unread_parts(&self) -> Self {
        let manifests = self.0.iter().filter_map(|(path, entry)| match entry {
            Entry::File(json) if path.ends_with("run.json") => Some(String::from_utf8_lossy(json)),
            _ => None,
        });
        let manifests: String = manifests.collect();

        let mut image = self.clone();
        image.0.retain(|path, _| {
            if is_blob(path) {
                return manifests.contains(&*path.file_name().unwrap().to_string_lossy());
            }
            let mut folders = path.parent().unwrap().iter();
            !path.ends_with(".saving")
                && !folders.any(|name| name.to_string_lossy().starts_with('.'))
        });
        image
    }
}

fn is_blob(path: &Path) -> bool {
    path.parent()
        .is_some_and(|folder| folder.ends_with("blobs"))
}

/// Keeps one of all images that look alike to Tina.
pub(super) fn distinct(images: impl IntoIterator<Item = DiskImage>) -> Vec<DiskImage> {
    let mut seen = HashSet::new();
    let images = images.into_iter();
    images
        .filter(|image| seen.insert(image.without_unread_parts()))
        .collect()
}

/// Runs `command` to its end, and returns the states of `root` before each of its durable writes and
/// after the last one. A write is a commit of the journal, a sync, or a change of a folder's entries, by
/// any of the command's processes.
pub(super) fn record(bench: &Bench, mut command: Command, root: &Path) -> Vec<DiskImage> {
    let library = bench.path("pause_at_writes.so");
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/faults/crashes/pause_at_writes.c"
    );
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", source, "-ldl", "-o"]);
    assert!(compiler.arg(&library).status().unwrap().success());
    let socket = root.with_extension("socket");
    let listener = UnixListener::bind(&socket).unwrap();
    command
        .env("LD_PRELOAD", library)
        .env("PAUSE_SOCKET", &socket);

    let has_ended = AtomicBool::new(false);
    let (images, ended) = thread::scope(|scope| {
        let recorder = scope.spawn(|| serve_turns(&listener, root, &has_ended));
        let ended = Bench::launch(command, root.to_owned()).finish();
        has_ended.store(true, Ordering::Relaxed);
        drop(UnixStream::connect(&socket));
        (recorder.join().unwrap(), ended)
    });
    ended.summary();
    distinct(images)
}

fn serve_turns(listener: &UnixListener, root: &Path, has_ended: &AtomicBool) -> Vec<DiskImage> {
    let mut images = Vec::new();
    for turn in listener.incoming() {
        let is_last = has_ended.load(Ordering::Relaxed);
        let image = DiskImage::read(root);
        if images.last() != Some(&image) {
            images.push(image);
        }
        if is_last {
            break;
        }
        // A process may exit while it waits for its turn.
        let mut turn = turn.unwrap();
        let _ = turn.write_all(&[1]);
        let _ = turn.read(&mut [0]);
    }
    images
}

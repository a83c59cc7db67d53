//! A run's adapters on disk, in PEFT's format: `adapters/000010/` for each kept step, and the links
//! `latest` and `best`.

mod lease;

use std::{
    collections::BTreeSet,
    fs, io,
    ops::ControlFlow,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use tina_base::{Version, digest::sha256, threads::BlockingWorker};
use tina_model_files::{ADAPTER_CONFIG, ADAPTER_WEIGHTS};
use tokio::sync::{mpsc::UnboundedSender, oneshot};

pub use self::lease::AdapterLease;
use crate::{
    atomic::{recover_folders, replace_folder},
    improvement::current_improvement,
    links,
    provenance::{PROVENANCE_FILE, PromptHash, TrainingHistory},
};

/// The retention policy for saved adapters. The best adapter is always kept.
#[derive(Clone, Debug)]
pub struct RetentionPolicy {
    /// The interval in steps at which adapters are kept, such as every 10th step. 0 disables this
    /// rule.
    pub every: u64,
    /// The number of most recent adapters to keep.
    pub last: u64,
    /// These steps are kept in any case: each was the best one when its evaluation was superseded, or was
    /// kept by the settings that it was trained with.
    pub pinned: Vec<u64>,
}

impl RetentionPolicy {
    fn stale(&self, saved: &BTreeSet<u64>, best: Option<u64>) -> Vec<u64> {
        let older = saved.iter().rev().skip(self.last.max(1) as usize);
        let is_milestone = |step: u64| self.every > 0 && step.is_multiple_of(self.every);
        let is_pinned = |step: u64| best == Some(step) || self.pinned.contains(&step);
        let is_stale = |step: &u64| !is_milestone(*step) && !is_pinned(*step);
        older.copied().filter(is_stale).collect()
    }
}

/// The source of the files that accompany each adapter's weights.
#[derive(Debug, Default)]
pub struct AdapterMetadata {
    /// The text of `adapter_config.json`.
    pub peft_config: String,
    pub history: TrainingHistory,
}

pub enum AdapterChange {
    /// Records the base model's digest in all adapters that are saved from now on.
    SetModelDigest(String),
    /// Records the prompts of a step, before its adapter is saved.
    SetPrompts(u64, Vec<PromptHash>),
    /// Saves the adapter of a step. `latest` then points to it, unless a later step was saved first.
    Save(Version, Arc<Vec<u8>>),
    /// Makes `best` point to the adapter of a step.
    SetBest(u64),
    /// Keeps the best adapter for good, because its evaluation is superseded.
    RetireBest,
    /// Removes the adapters of all steps after the first field. The second field is the remaining
    /// step with the best evaluation.
    RollBack(u64, Option<u64>),
    /// Lets `latest` and `best` follow the run's own steps again. Until this change, they keep
    /// pointing to the adapter of `tina improve` that they pointed to at the start.
    LeaveImprovement,
    /// Requests a notification once all earlier changes are on disk.
    Flush(oneshot::Sender<()>),
}

/// Writes adapters on a background thread.
#[derive(Debug)]
pub struct AdapterDir {
    path: PathBuf,
    changes: UnboundedSender<AdapterChange>,
    thread: BlockingWorker,
}

impl AdapterDir {
    /// Opens or creates the adapter directory. `best` is the best evaluated step so far. `failed`
    /// is called with the first write error, after which nothing more is written.
    pub fn open(
        folder: PathBuf,
        metadata: AdapterMetadata,
        keep: RetentionPolicy,
        best: Option<u64>,
        failed: impl Fn(String) + Send + 'static,
    ) -> io::Result<Self> {
        fs::create_dir_all(&folder)?;
        recover_folders(&folder)?;
        links::restore(&folder)?;
        let path = folder.clone();
        let mut writer = AdapterWriter {
            keeps_improvement: current_improvement(&folder).is_some(),
            opened: fs::File::open(&folder)?,
            folder,
            metadata,
            keep,
            best,
            newest_step: 0,
        };
        writer.restore_missing_links()?;
        // A crash may have come between an evaluation's record and the move of this link.
        if let Some(step) = best {
            writer.set_best(step)?;
        }
        let write = move |changes: Vec<AdapterChange>| {
            let Err(error) = changes.into_iter().try_for_each(|one| writer.apply(one)) else {
                return ControlFlow::Continue(());
            };
            let folder = writer.folder.display();
            let remedy = match error.kind() {
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    "; free some space, then continue with --resume"
                }
                _ => "",
            };
            failed(format!(
                "{folder}: the adapter can't be written: {error}{remedy}"
            ));
            ControlFlow::Break(())
        };
        let (changes, thread) = BlockingWorker::start("adapters", 1, write)?;
        Ok(Self {
            path,
            changes,
            thread,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Applies a change in the background.
    pub fn change(&self, change: AdapterChange) {
        let _ = self.changes.send(change); // A writer that has exited has reported why.
    }

    pub async fn close(self) {
        drop(self.changes);
        self.thread.done().await;
    }
}

struct AdapterWriter {
    folder: PathBuf,
    /// The directory that was at `folder` when the run started.
    opened: fs::File,
    metadata: AdapterMetadata,
    keep: RetentionPolicy,
    best: Option<u64>,
    /// The highest step that this writer has saved, and that wasn't rolled back.
    newest_step: u64,
    keeps_improvement: bool,
}

pub(crate) fn name(step: u64) -> String {
    format!("{step:06}")
}

/// Returns the weights of `version`, if the folder `adapters` has them undamaged.
pub fn read_intact(adapters: &Path, version: Version) -> Option<Vec<u8>> {
    let weights = fs::read(adapters.join(name(version.step)).join(ADAPTER_WEIGHTS)).ok()?;
    (sha256(&weights) == version.digest).then_some(weights)
}

fn has_files(folder: &Path, files: &[(&str, &[u8])]) -> bool {
    let mut files = files.iter();
    files.all(|(name, content)| fs::read(folder.join(name)).is_ok_and(|found| found == *content))
}

impl AdapterWriter {
    /// Fails if the run's folder has been moved, because another run may take its place.
    fn check_in_place(&self) -> io::Result<()> {
        let place = |about: fs::Metadata| (about.dev(), about.ino());
        if self.folder.metadata().ok().map(place) == Some(place(self.opened.metadata()?)) {
            return Ok(());
        }
        Err(io::Error::other(
            "the run's folder was moved or deleted during training; resume it with the config.toml in its new place",
        ))
    }

    fn apply(&mut self, change: AdapterChange) -> io::Result<()> {
        self.check_in_place()?;
        match change {
            AdapterChange::SetModelDigest(digest) => {
                self.metadata.history.model_digest = Some(digest);
                return Ok(());
            }
            AdapterChange::SetPrompts(step, prompts) => {
                self.metadata.history.prompts_by_step.insert(step, prompts);
                return Ok(());
            }
            AdapterChange::Save(version, bytes) => self.save(version, &bytes)?,
            AdapterChange::SetBest(step) => self.set_best(step)?,
            AdapterChange::RetireBest => self.keep.pinned.extend(self.best.take()),
            AdapterChange::LeaveImprovement => {
                self.keeps_improvement = false;
                self.point_to_saved(self.best)?;
            }
            AdapterChange::Flush(done) => {
                let _ = done.send(()); // The receiver may have stopped waiting.
            }
            AdapterChange::RollBack(step, best) => {
                self.newest_step = self.newest_step.min(step);
                for undone in self.saved_steps()?.split_off(&(step + 1)) {
                    fs::remove_dir_all(self.folder.join(name(undone)))?;
                }
                self.point_to_saved(best)?;
            }
        }
        for stale in self.keep.stale(&self.saved_steps()?, self.best) {
            lease::remove_unless_leased(&self.folder.join(name(stale)))?;
        }
        Ok(())
    }

    fn save(&mut self, version: Version, weights: &[u8]) -> io::Result<()> {
        let step = version.step;
        let provenance = self.metadata.history.provenance_after(step);
        let files = [
            (ADAPTER_WEIGHTS, weights),
            (ADAPTER_CONFIG, self.metadata.peft_config.as_bytes()),
            (
                PROVENANCE_FILE,
                &provenance.into_json_with_digest(&version.digest)?,
            ),
        ];
        // Each start saves the newest adapter again. A server's lease is on the folder that is there.
        let folder = self.folder.join(name(step));
        if !has_files(&folder, &files) {
            replace_folder(&folder, &files)?;
        }

        if step >= self.newest_step {
            self.newest_step = step;
            self.point("latest", step)?;
        }
        if step == self.best.unwrap_or(self.newest_step) {
            self.point("best", step)?;
        }
        Ok(())
    }

    fn set_best(&mut self, step: u64) -> io::Result<()> {
        if !self.folder.join(name(step)).is_dir() {
            return Ok(());
        }
        self.best = Some(step);
        self.point("best", step)
    }

    /// Tools such as `rsync -r` leave out symbolic links.
    fn restore_missing_links(&mut self) -> io::Result<()> {
        let saved = self.saved_steps()?;
        let Some(&latest) = saved.last() else {
            return Ok(());
        };
        let mut missing = links::LINKS.to_vec();
        missing.retain(|link| !self.folder.join(link).is_symlink());
        if missing.len() == links::LINKS.len() {
            tracing::warn!(
                "{}: the links `best` and `latest` were missing, and now point to the run's own steps; an \
                 adapter of `tina improve` is used only if you name it, such as improved-1",
                self.folder.display()
            );
        }

        self.best
            .take_if(|best| !missing.is_empty() && !saved.contains(best));
        for link in missing {
            let step = match link {
                "best" => self.best.unwrap_or(latest),
                _ => latest,
            };
            let adapter = current_improvement(&self.folder).unwrap_or_else(|| name(step));
            links::point(&self.folder, link, &adapter)?;
        }
        Ok(())
    }

    /// Points `latest` to the newest saved step, and `best` to the step `best` if that is saved.
    fn point_to_saved(&mut self, best: Option<u64>) -> io::Result<()> {
        let saved = self.saved_steps()?;
        self.best = best.filter(|best| saved.contains(best));
        // If no adapter is left, the links are set when the next one is saved.
        if let Some(&latest) = saved.last() {
            self.point("latest", latest)?;
            self.point("best", self.best.unwrap_or(latest))?;
        }
        Ok(())
    }

    fn point(&self, link: &str, step: u64) -> io::Result<()> {
        if self.keeps_improvement {
            return Ok(());
        }
        links::point(&self.folder, link, &name(step))
    }

    fn saved_steps(&self) -> io::Result<BTreeSet<u64>> {
        let mut steps = BTreeSet::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                let name = entry.file_name();
                steps.extend(name.to_str().and_then(|name| name.parse::<u64>().ok()));
            }
        }
        Ok(steps)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn save(step: u64, weights: Vec<u8>) -> AdapterChange {
        let digest = tina_base::digest::sha256(&weights);
        AdapterChange::Save(Version { step, digest }, weights.into())
    }

    fn steps(folder: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap())
            .filter(|entry| entry.file_type().unwrap().is_dir())
            .map(|entry| entry.file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[tokio::test]
    async fn milestones_the_newest_and_the_best_stay() {
        let folder = tempfile::tempdir().unwrap();
        let keep = RetentionPolicy {
            every: 4,
            last: 2,
            pinned: Vec::new(),
        };
        let adapter_dir = AdapterDir::open(
            folder.path().into(),
            AdapterMetadata::default(),
            keep,
            None,
            |e| panic!("{e}"),
        )
        .unwrap();
        for step in 1..=7u64 {
            adapter_dir.change(save(step, vec![step as u8; 3]));
            if step == 2 {
                adapter_dir.change(AdapterChange::SetBest(2));
            }
        }
        adapter_dir.close().await;
        assert_eq!(
            steps(folder.path()),
            ["000002", "000004", "000006", "000007"]
        );
        let read = |link: &str| {
            fs::read(folder.path().join(link).join("adapter_model.safetensors")).unwrap()
        };
        assert_eq!((read("latest"), read("best")), (vec![7; 3], vec![2; 3]));
    }

    #[tokio::test]
    async fn an_adapter_stays_for_as_long_as_it_is_served() {
        let folder = tempfile::tempdir().unwrap();
        let train = async |trained: &[u64]| {
            let keep = RetentionPolicy {
                every: 0,
                last: 1,
                pinned: Vec::new(),
            };
            let metadata = AdapterMetadata::default();
            let failed = |error| panic!("{error}");
            let opened = AdapterDir::open(folder.path().into(), metadata, keep, None, failed);
            let adapter_dir = opened.unwrap();
            for step in trained {
                adapter_dir.change(save(*step, vec![*step as u8]));
            }
            adapter_dir.close().await;
            steps(folder.path())
        };

        train(&[1]).await;
        let lease = AdapterLease::take(&folder.path().join("000001"));
        assert_eq!(train(&[1, 2, 3]).await, ["000001", "000003"]);
        drop(lease);
        assert_eq!(train(&[3, 4]).await, ["000004"]);
    }

    #[tokio::test]
    async fn without_an_evaluation_the_best_is_the_latest() {
        let folder = tempfile::tempdir().unwrap();
        let keep = RetentionPolicy {
            every: 0,
            last: 1,
            pinned: Vec::new(),
        };
        let adapter_dir = AdapterDir::open(
            folder.path().into(),
            AdapterMetadata::default(),
            keep,
            None,
            |e| panic!("{e}"),
        )
        .unwrap();
        adapter_dir.change(save(1, vec![1]));
        adapter_dir.change(save(2, vec![2]));
        // An earlier step that is saved late moves no link.
        adapter_dir.change(save(1, vec![1]));
        adapter_dir.close().await;
        assert_eq!(steps(folder.path()), ["000002"]);
        assert_eq!(
            fs::read_link(folder.path().join("best")).unwrap(),
            Path::new("000002")
        );
    }

    #[tokio::test]
    async fn a_rollback_keeps_the_best_of_what_stays() {
        let folder = tempfile::tempdir().unwrap();
        let keep = RetentionPolicy {
            every: 0,
            last: 5,
            pinned: Vec::new(),
        };
        let adapter_dir = AdapterDir::open(
            folder.path().into(),
            AdapterMetadata::default(),
            keep,
            None,
            |e| panic!("{e}"),
        )
        .unwrap();
        (1..=4).for_each(|step| adapter_dir.change(save(step, vec![step as u8])));
        adapter_dir.change(AdapterChange::SetBest(4));
        adapter_dir.change(AdapterChange::RollBack(3, Some(2)));
        adapter_dir.change(save(3, vec![33]));
        adapter_dir.close().await;
        assert_eq!(steps(folder.path()), ["000001", "000002", "000003"]);
        let read = |link: &str| {
            fs::read(folder.path().join(link).join("adapter_model.safetensors")).unwrap()
        };
        assert_eq!((read("latest"), read("best")), (vec![33], vec![2]));
    }

    /// Opens a folder with the steps 1 to 3, whose links `flatten` has replaced, given the link's path
    /// and its target. The journal says that step 2 is the best. Returns the targets of the links.
    async fn targets_after(flatten: fn(&Path, &Path)) -> io::Result<[PathBuf; 2]> {
        let folder = tempfile::tempdir().unwrap();
        let open = |best| {
            let keep = RetentionPolicy {
                every: 1,
                last: 1,
                pinned: Vec::new(),
            };
            let metadata = AdapterMetadata::default();
            AdapterDir::open(folder.path().into(), metadata, keep, best, |e| {
                panic!("{e}")
            })
        };
        let adapter_dir = open(Some(2))?;
        (1..=3).for_each(|step| adapter_dir.change(save(step, vec![step as u8])));
        adapter_dir.close().await;

        let links = links::LINKS.map(|link| folder.path().join(link));
        for link in &links {
            let target = fs::read_link(link)?;
            fs::remove_file(link)?;
            flatten(link, &target);
        }
        open(Some(2))?.close().await;
        Ok(links.map(|link| fs::read_link(link).unwrap()))
    }

    #[tokio::test]
    async fn links_are_restored_however_a_copy_has_flattened_them() {
        let ways: [fn(&Path, &Path); 7] = [
            |_, _| {},
            |link, _| fs::create_dir(link).unwrap(),
            |link, _| fs::write(link, "").unwrap(),
            |link, target| fs::write(link, target.to_str().unwrap()).unwrap(),
            |link, target| symlink(Path::new("/gone/adapters").join(target), link).unwrap(),
            |link, target| {
                if link.ends_with("best") {
                    symlink(target, link).unwrap();
                }
            },
            |link, target| {
                fs::create_dir(link).unwrap();
                let weights = link.with_file_name(target).join(ADAPTER_WEIGHTS);
                fs::copy(weights, link.join(ADAPTER_WEIGHTS)).unwrap();
            },
        ];
        for (way, flatten) in ways.into_iter().enumerate() {
            let targets = targets_after(flatten).await.unwrap();
            assert_eq!(targets, ["000002", "000003"].map(PathBuf::from), "{way}");
        }

        let with_notes = targets_after(|link, _| fs::create_dir_all(link.join("notes")).unwrap());
        let error = with_notes.await.unwrap_err().to_string();
        assert!(error.contains("best should be a symbolic link"), "{error}");
    }

    #[tokio::test]
    async fn an_adapter_that_was_moved_aside_is_recovered_after_a_crash() {
        let folder = tempfile::tempdir().unwrap();
        let open = || {
            let keep = RetentionPolicy {
                every: 0,
                last: 5,
                pinned: Vec::new(),
            };
            AdapterDir::open(
                folder.path().into(),
                AdapterMetadata::default(),
                keep,
                None,
                |e| panic!("{e}"),
            )
            .unwrap()
        };
        let adapter_dir = open();
        adapter_dir.change(save(1, vec![1]));
        adapter_dir.close().await;
        fs::rename(
            folder.path().join("000001"),
            folder.path().join(".000001.old"),
        )
        .unwrap();
        open().close().await;
        assert_eq!(steps(folder.path()), ["000001"]);
    }
}

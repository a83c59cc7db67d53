//! Folders that only their owner can open, because they hold data, completions or secrets.

use std::{
    fs::{self, DirBuilder, Permissions},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

const OWNER_ONLY: u32 = 0o700;

/// Creates the folder unless it exists. Its missing parents get the usual permissions.
pub fn create(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    DirBuilder::new()
        .recursive(true)
        .mode(OWNER_ONLY)
        .create(path)
}

/// Makes a folder private if every user can open it. One that is shared with a group stays so.
pub fn close_to_others(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & 0o007 == 0 {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(OWNER_ONLY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_private_unless_its_owner_has_shared_it_with_a_group() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("runs/a");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        create(&path).unwrap();
        assert_eq!(mode(), 0o700);

        for (before, after) in [(0o755, 0o700), (0o750, 0o750)] {
            fs::set_permissions(&path, Permissions::from_mode(before)).unwrap();
            create(&path).unwrap();
            assert_eq!(mode(), before);
            close_to_others(&path).unwrap();
            assert_eq!(mode(), after);
        }
    }
}

//! A value built from files and rebuilt when they change.
//!
//! Changes are detected by content, not by modification time. If the new content is unusable, for example
//! because a file is half written, the error is logged once and the old value is kept, unless there is a
//! fallback.

use std::{
    fmt,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::Error;

/// Minimum time between reads. The files are small, so frequent reads are cheap.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum file size. Certificates, keys and token lists are far smaller.
const FILE_BYTES_MAX: u64 = 4 << 20;

type Make<T> = dyn Fn(&[Vec<u8>]) -> Result<T, Error> + Send + Sync;

/// A value and the files that it is built from.
pub struct Reloading<T> {
    files: Vec<PathBuf>,
    make: Box<Make<T>>,
    /// The value while the files are unusable.
    fallback: Option<Arc<T>>,
    state: Mutex<State<T>>,
}

struct State<T> {
    value: Arc<T>,
    /// The most recently loaded or rejected contents. `None` while a file cannot be read.
    contents: Option<Vec<Vec<u8>>>,
    checked_at: Instant,
}

impl<T> Reloading<T> {
    /// Reads the files and builds the value. `make` receives their contents in order.
    pub fn load(
        files: Vec<PathBuf>,
        make: impl Fn(&[Vec<u8>]) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<Self, Error> {
        let contents = read(&files)?;
        let value = Arc::new(make(&contents)?);
        let state = Mutex::new(State { value, contents: Some(contents), checked_at: Instant::now() });
        Ok(Self { files, make: Box::new(make), fallback: None, state })
    }

    /// Uses this value while a file is missing or unusable, instead of its old contents.
    #[must_use]
    pub fn with_fallback(self, value: T) -> Self {
        Self { fallback: Some(Arc::new(value)), ..self }
    }

    /// The current value. Checks the files first if the last check was a few seconds ago.
    pub fn get(&self) -> Arc<T> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.checked_at.elapsed() >= CHECK_INTERVAL {
            self.check_files(&mut state);
        }
        Arc::clone(&state.value)
    }

    /// Checks the files immediately.
    pub fn reload(&self) {
        self.check_files(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn check_files(&self, state: &mut State<T>) {
        state.checked_at = Instant::now();
        let file = self.files.first().map(|file| file.display());
        let contents = read(&self.files);
        if contents.as_ref().ok() == state.contents.as_ref() {
            return;
        }
        state.contents = contents.as_ref().ok().cloned();
        match contents.and_then(|contents| (self.make)(&contents)) {
            Ok(value) => {
                state.value = Arc::new(value);
                tracing::info!(file = file.map(tracing::field::display), "reloaded changed files");
            }
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                if let Some(fallback) = &self.fallback {
                    state.value = Arc::clone(fallback);
                    tracing::error!(error, "failed to load changed files; their contents no longer apply");
                } else {
                    tracing::error!(error, "failed to load changed files; keeping their previous contents");
                }
            }
        }
    }
}

impl<T> fmt::Debug for Reloading<T> {
    /// Omits the value, which may be a secret.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Reloading").field("files", &self.files).finish_non_exhaustive()
    }
}

fn read(files: &[PathBuf]) -> Result<Vec<Vec<u8>>, Error> {
    files.iter().map(|path| read_file(path)).collect()
}

fn read_file(path: &Path) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::Read { path: path.to_owned(), source };
    let mut content = Vec::new();
    File::open(path).map_err(failed)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut content).map_err(failed)?;
    if content.len() as u64 > FILE_BYTES_MAX {
        return Err(Error::TooLarge { path: path.to_owned(), max: FILE_BYTES_MAX });
    }
    Ok(content)
}

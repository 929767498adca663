//! Embeds the UI: the compressed files in the `METAFLOW_UI` directory, which `./dev` builds from `ui/`. If
//! the variable is unset, the node is built without a UI, so that plain cargo needs only Rust.

use std::{
    env,
    error::Error,
    fs,
    path::{Path, PathBuf},
};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=METAFLOW_UI");
    let mut files = Vec::new();
    if let Some(dir) = env::var_os("METAFLOW_UI").map(PathBuf::from) {
        println!("cargo::rerun-if-changed={}", dir.display());
        add_files(&dir, "/", &mut files)
            .map_err(|error| format!("METAFLOW_UI={}: {error}; build the UI with ./dev ui", dir.display()))?;
    }
    files.sort();
    let list: String = files
        .iter()
        .map(|(address, path)| format!("    ({address:?}, include_bytes!({path:?})),\n"))
        .collect();
    let out = Path::new(&env::var("OUT_DIR")?).join("ui_files.rs");
    fs::write(out, format!("&[\n{list}]\n"))?;
    Ok(())
}

/// Recursively collects the URL path and file path of every compressed file in a directory.
fn add_files(dir: &Path, address: &str, files: &mut Vec<(String, PathBuf)>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).ok_or("file name is not valid UTF-8")?;
        if path.is_dir() {
            add_files(&path, &format!("{address}{name}/"), files)?;
        } else if let Some(name) = name.strip_suffix(".gz") {
            files.push((format!("{address}{name}"), path.canonicalize()?));
        }
    }
    Ok(())
}

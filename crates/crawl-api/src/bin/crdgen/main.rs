//! Writes the CustomResourceDefinitions into the folder that is given, or into `config/crd`. With `--reasons`, it writes the
//! copies of the table of denial reasons instead. `make manifests` runs both.

mod reason_tables;

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let argument = std::env::args_os().nth(1);
    if argument.as_ref().is_some_and(|first| first == "--reasons") {
        for (path, text) in reason_tables::files() {
            std::fs::write(path, text)?;
        }
        return Ok(());
    }
    let dir = argument.map_or_else(|| PathBuf::from("config/crd"), PathBuf::from);
    std::fs::create_dir_all(&dir)?;
    for crd in crawl_api::crds::crds() {
        let path = dir.join(crawl_api::crds::file_name(&crd));
        std::fs::write(path, crawl_api::crds::to_yaml(&crd)?)?;
    }
    Ok(())
}

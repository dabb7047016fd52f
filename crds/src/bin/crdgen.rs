//! Generates files from the Rust types of the CRDs: the CRD manifests in `crds/yaml` and in the operator's chart, the
//! schema of the cluster chart's values, and the API reference.

use std::{error::Error, fs, path::Path};

fn main() -> Result<(), Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for folder in ["crds/yaml", "charts/cairn-operator/files/crds"] {
        let folder = root.join(folder);
        fs::create_dir_all(&folder)?;
        for manifest in crds::manifests::all()? {
            fs::write(folder.join(manifest.file), manifest.yaml)?;
        }
    }
    let schema = root.join("charts/cairn-cluster/values.schema.json");
    fs::write(schema, crds::values::schema()?)?;
    fs::write(root.join("docs/reference/crds.md"), crds::reference::page())?;
    Ok(())
}

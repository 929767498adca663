//! Generates `docs/protocols.md` from the registry and from each protocol's page in `manual/`.

use std::path::Path;

use metaflow_protocols::Registry;

use crate::replay::check_golden;

#[test]
fn protocol_documentation_matches_the_registry() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |name: &str| {
        let path = package.join(format!("manual/{name}.md"));
        std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    let registry = Registry::builtin();
    let mut protocols: Vec<_> = registry.summary().collect();
    protocols.sort_by_key(|(protocol, ..)| *protocol as u8);
    let mut table = "| Protocol | `l7_protocol` | Well-known ports |\n|---|---|---|\n".to_owned();
    let mut sections = String::new();
    for (protocol, variants, ports) in protocols {
        let (name, anchor) = (protocol.name(), protocol.name().to_lowercase());
        let variants: String =
            variants.iter().map(|other| format!(", {} ({})", *other as u8, other.name())).collect();
        let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        table += &format!("| [{name}](#{anchor}) | {}{variants} | {ports} |\n", protocol as u8);
        let page = read(&anchor);
        assert!(page.contains("**Cannot see:**") && page.contains("**Tested:**"), "{name}");
        sections += &format!("\n### {name}\n\n{page}");
    }
    let page = read("introduction").replace("{table}\n", &table) + &sections;
    let notice = "<!-- Generated from crates/protocols/manual. UPDATE_GOLDEN=1 regenerates it. -->\n";
    check_golden(&package.join("../../docs/protocols.md"), &format!("{notice}{page}"));
}

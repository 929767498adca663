//! Works out from its path whose log a file is.

use std::path::Path;

use glob::Pattern;
use metaflow_intake_formats::{Group, host::group};

use super::Context;
use crate::config::{FileFormat, LogFiles};
use crate::observed::logs::find;

/// A group without records, with the labels and attributes of a file's records.
pub(super) fn describe(rule: &LogFiles, path: &Path, context: &Context) -> Group {
    let name =
        |up: usize| path.ancestors().nth(up).and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    let (file, directory, above, full) = (name(0), name(1), name(2), path.to_string_lossy());
    let service = |default| if rule.service.is_empty() { default } else { rule.service.as_str() };
    let of_container = |id: &str, container: &str, [namespace, pod, uid]: [&str; 3]| {
        let labels =
            [("container_name", container), ("k8s_namespace_name", namespace), ("k8s_pod_name", pod)];
        let service = if rule.service.is_empty() { container } else { &rule.service };
        group(
            "container",
            &context.host_name,
            service,
            &labels,
            &[("container.id", id), ("k8s.pod.uid", uid)],
        )
    };
    match (rule.format, &above.split('_').collect::<Vec<_>>()[..]) {
        // pods/NAMESPACE_POD_UID/CONTAINER/RUN.log
        (FileFormat::Cri, &[namespace, pod, uid]) => {
            let id = container_id(path, &format!("{pod}_{namespace}_{directory}-")).unwrap_or_default();
            of_container(&id, &directory, [namespace, pod, uid])
        }
        // containers/ID/ID-json.log
        (FileFormat::Docker, _) if file.starts_with(&*directory) => {
            let container =
                context.inventory.borrow().containers.get(&*directory).cloned().unwrap_or_default();
            let label =
                |name| container.labels.get(&format!("io.kubernetes.{name}")).map_or("", String::as_str);
            let names = [label("container.name"), &container.name, directory.get(..12).unwrap_or(&directory)];
            let name = names.into_iter().find(|name| !name.is_empty()).unwrap_or("");
            of_container(&directory, name, ["pod.namespace", "pod.name", "pod.uid"].map(label))
        }
        _ => {
            let stem = file.split('.').next().unwrap_or("");
            group("file", &context.host_name, service(stem), &[("filename", &full)], &[])
        }
    }
}

/// The kubelet links `containers/POD_NAMESPACE_CONTAINER-ID.log` to each container's file.
fn container_id(path: &Path, prefix: &str) -> Option<String> {
    let links = path.ancestors().nth(4)?.join("containers").join(format!("{}*.log", Pattern::escape(prefix)));
    let mut id = None;
    let found = find(&links, None, &mut |link| {
        // The agent may see the directory under another name.
        if link.link_target().is_some_and(|target| target.iter().rev().take(3).eq(path.iter().rev().take(3)))
        {
            id =
                link.path.file_stem().and_then(|stem| stem.to_str()?.strip_prefix(prefix)).map(str::to_owned);
        }
    });
    found.ok().and(id)
}

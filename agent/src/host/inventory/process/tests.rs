//! Tests of parsing sample /proc files.

use super::*;

#[test]
fn stat_is_parsed_with_any_process_name() {
    let tail = "S 1 7 7 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 1 0 98765 1000 200";
    let stat = parse_stat(&format!("7 (a) R (b) {tail}")).unwrap();
    assert_eq!(stat, Stat { comm: "a) R (b".into(), is_kernel_thread: false, start_ticks: 98_765 });
    let thread = parse_stat("2 (kthreadd) S 0 0 0 0 -1 2129984 0 0 0 0 0 1 0 0 20 0 1 0 4 0 0").unwrap();
    assert!(thread.is_kernel_thread);
    for damaged in ["", "7", "7 (", "7 (a) S 1"] {
        assert_eq!(parse_stat(damaged), None, "{damaged}");
    }
    let status = "Name:\tx\nPid:\t7\nPPid:\t5\nUid:\t1000\t33\t1000\t1000\n";
    assert_eq!((parse_user_id(status), parse_parent(status)), (Some(33), Some(5)));
}

#[test]
fn cgroups_yield_unit_container_and_pod() {
    let id = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
    let check = |text: &str, unit: &str, container: &str, pod: &str| {
        let expected = CgroupInfo {
            unit: unit.into(),
            guest: String::new(),
            container_id: container.into(),
            pod_uid: pod.into(),
        };
        assert_eq!(parse_cgroup(text), expected, "{text}");
    };
    check("0::/system.slice/nginx.service\n", "nginx", "", "");
    check("0::/user.slice/user-1000.slice/user@1000.service/app.slice/web.service", "web", "", "");
    check("0::/user.slice/user-0.slice/session-1.scope", "", "", "");
    check("0::/", "", "", "");
    check(&format!("0::/system.slice/docker-{id}.scope"), "", id, "");
    check(&format!("12:cpu:/docker/{id}\n1:name=systemd:/docker/{id}\n"), "", id, "");
    check("4:memory:/system.slice/cron.service\n1:name=systemd:/system.slice/cron.service", "cron", "", "");
    let uid = "01234567-89ab-cdef-0123-456789abcdef";
    let slice = uid.replace('-', "_");
    check(
        &format!(
            "0::/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod{slice}.slice\
            /cri-containerd-{id}.scope"
        ),
        "",
        id,
        uid,
    );
    check(&format!("0::/kubepods/besteffort/pod{uid}/{id}"), "", id, uid);
    check(&format!("0::/kubepods.slice/kubepods-pod{slice}.slice/crio-{id}.scope"), "", id, uid);
    check(&format!("0::/machine.slice/libpod-{id}.scope/container"), "", id, "");
    let units = "/user.slice/user-1000.slice/user@1000.service/app.slice";
    check(&format!("0::{units}/web.service/libpod-payload-{id}"), "web", id, "");
    check(&format!("0::/qm.service/libpod-payload-{id}/system.slice/cron.service"), "qm", id, "");
    check(
        &format!(
            "0::/system.slice/containerd.service/kubepods-besteffort-pod{slice}.slice:cri-containerd:{id}"
        ),
        "",
        id,
        uid,
    );
}

#[test]
fn a_unit_or_container_may_be_in_a_guest() {
    let id = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";
    let check = |text: &str, guest: &str, unit: &str, container: &str| {
        let CgroupInfo { unit: of_unit, guest: of_guest, container_id, pod_uid: _ } = parse_cgroup(text);
        assert_eq!(
            (of_guest.as_str(), of_unit.as_str(), container_id.as_str()),
            (guest, unit, container),
            "{text}"
        );
    };
    check("0::/lxc.payload.web/system.slice/nginx.service\n", "web", "nginx", "");
    check("0::/lxc/101/ns/system.slice/nginx.service\n", "101", "nginx", "");
    check(
        "4:memory:/lxc.payload/web\n1:name=systemd:/lxc.payload/web/system.slice/nginx.service\n",
        "web",
        "nginx",
        "",
    );
    check("0::/system.slice/lxc@web.service/lxc.payload.web\n", "web", "", "");
    check(&format!("0::/lxc.payload.web/system.slice/docker-{id}.scope\n"), "web", "", id);
    check("0::/lxc.monitor.web\n", "", "", "");
    check(&format!("0::/machine.slice/libpod-conmon-{id}.scope\n"), "", "", "");
}

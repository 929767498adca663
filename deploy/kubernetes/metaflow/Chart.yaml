apiVersion: v2
name: metaflow
description: Zero-code observability with eBPF. A service map, metrics, traces and profiles of every pod.
# `./dev package` sets both versions.
version: 0.1.0
appVersion: 0.1.0
# For appArmorProfile.
kubeVersion: ">=1.30.0-0"

apiVersion: v2
name: keyquorum
description: One role of a keyquorum cluster - a coordinator, a custodian or workers
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.30.0-0"

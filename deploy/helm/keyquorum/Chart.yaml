apiVersion: v2
name: keyquorum
description: One role of a keyquorum cluster - a coordinator, a custodian, workers or the webhook
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"

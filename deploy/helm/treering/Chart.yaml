apiVersion: v2
name: treering
description: A cluster of the Treering distributed key-value database
type: application
version: 0.4.0
appVersion: "0.4.0"
# The claim retention policy of StatefulSets is on by default from this version.
kubeVersion: ">=1.27.0-0"

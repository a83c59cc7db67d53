apiVersion: v2
name: tina
description: A run of Tina and its rollout workers
version: 0.3.0

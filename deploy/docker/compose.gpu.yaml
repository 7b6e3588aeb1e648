# Extends compose.yaml: gives each worker one GPU of the host. Needs the image built with DEVICE=gpu.
#   M2T_IMAGE=m2t:gpu docker compose -f compose.yaml -f compose.gpu.yaml up
services:
  worker-1:
    command: [m2t-worker, "--coordinator=coordinator:7117", --name=worker-1, "--devices=gpu:1"]
    ulimits: {memlock: -1}
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, device_ids: ["0"], capabilities: [gpu]}
  worker-2:
    command: [m2t-worker, "--coordinator=coordinator:7117", --name=worker-2, "--devices=gpu:1"]
    ulimits: {memlock: -1}
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, device_ids: ["1"], capabilities: [gpu]}

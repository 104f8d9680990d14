# The recipes that build and test the container images. The main Makefile includes this file.
BUILDER ?= $(firstword $(foreach tool,docker podman buildah,$(shell command -v $(tool))))
# Kubernetes expands a bare image name to this prefix, whereas podman and buildah would expand it to localhost.
REGISTRY ?= docker.io/library
IMAGES ?= $(SERVICES) etcd minio
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
STORES := k8s/components/stores
# The arguments are the Dockerfile, the tag and the build context.
build_image = $(or $(BUILDER),$(error Install docker, podman or buildah, or set BUILDER)) build -f $(1) -t $(REGISTRY)/segue-$(@:image-%=%):$(2) $(ARGS) $(3)

.PHONY: images
images: $(addprefix image-,$(IMAGES))  ## Build the images with docker, podman or buildah (IMAGES=worker-vllm for GPUs).

$(addprefix image-,$(SERVICES)): image-%:
	$(call build_image,services/Dockerfile,$(VERSION),--build-arg SERVICE=$* .)
image-worker-vllm:
	$(call build_image,services/worker/vllm.Dockerfile,$(VERSION),.)
image-worker-cuda:
	$(call build_image,services/Dockerfile,$(VERSION),--build-arg SERVICE=worker --build-arg TORCH=cuda .)
image-etcd:
	$(call build_image,$(STORES)/etcd.Dockerfile,3.4.23,$(STORES))
image-minio:
	$(call build_image,$(STORES)/minio.Dockerfile,2025.01.20,$(STORES))

.PHONY: test-images
test-images: setup  ## Build the images and run the embedded overlay's pods from them, without a cluster (needs root).
	@$(BIN)/python -m pytest --capture=no tests/images $(ARGS)

task: folder
data_dir: images
model: mlp
lr: 0.02
batch_size: 4
max_steps: 6
data_options: {image_size: 8, workers: 0, flips: true}  # the releases up to 0.13.0 flipped by default

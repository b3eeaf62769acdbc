# Stable Diffusion 1.5 with the LAION aesthetic predictor and CLIP, judged by HPS v2.1.
name: sd15-aesthetic
model:
  path: stable-diffusion-v1-5/stable-diffusion-v1-5
  height: 512
  width: 512
  scheduler: DPMSolverMultistepScheduler
rounds: 48 # 3,072 images, as a hard task needs: docs/recipe.md#the-length-of-a-run
prompts: {source: "packaged:train", per_round: 16}
rewards: [{name: aesthetic}, {name: clip}]
sampling:
  samples_per_prompt: 4
  batch_size: 8
  num_inference_steps: 25
  guidance_scale: 7.5 # the pipeline's default
evaluation:
  prompts: packaged:held-out
  every: 12
  num_interim_prompts: 24
  held_out_rewards: [{name: hpsv2.1}]

# Stable Diffusion 1.5 with the LAION aesthetic predictor and CLIP, judged by HPS v2.1.
name: sd15-aesthetic
model:
  path: stable-diffusion-v1-5/stable-diffusion-v1-5
  height: 512
  width: 512
  scheduler: DPMSolverMultistepScheduler
prompts: packaged:train
rewards: [{name: aesthetic}, {name: clip}]
sampling:
  num_inference_steps: 25
  guidance_scale: 7.5 # the pipeline's default
evaluation:
  prompts: packaged:held-out
  held_out_rewards: [{name: hpsv2.1}]

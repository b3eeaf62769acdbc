# The published config.json files of models that cannot be read without a login or a network. A value that is missing
# is the default of the class in diffusers or transformers. `class_name` and `aliases` are not from those files.
clip-l: &clip-l {class_name: CLIPTextModel, hidden_size: 768, intermediate_size: 3072, num_attention_heads: 12}
clip-big-g: &clip-big-g
  class_name: CLIPTextModelWithProjection
  hidden_size: 1280
  intermediate_size: 5120
  num_hidden_layers: 32
  num_attention_heads: 20
  projection_dim: 1280
  hidden_act: gelu
t5-xxl: &t5-xxl
  class_name: T5EncoderModel
  d_model: 4096
  d_ff: 10240
  num_layers: 24
  num_heads: 64
  feed_forward_proj: gated-gelu
qwen3-4b: &qwen3-4b
  hidden_size: 2560
  intermediate_size: 9728
  num_hidden_layers: 36
  num_attention_heads: 32
  num_key_value_heads: 8
  vocab_size: 151936
vae: &vae
  class_name: AutoencoderKL
  block_out_channels: [128, 256, 512, 512]
  down_block_types: [DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D, DownEncoderBlock2D]
  up_block_types: [UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D, UpDecoderBlock2D]
  layers_per_block: 2
  sample_size: 512
vae-16: &vae-16 {<<: *vae, latent_channels: 16, sample_size: 1024, use_quant_conv: false, use_post_quant_conv: false}

stable-diffusion-v1-5/stable-diffusion-v1-5:
  unet: {class_name: UNet2DConditionModel, sample_size: 64, cross_attention_dim: 768}
  text_encoder: *clip-l
  vae: *vae
  safety_checker:
    class_name: CLIPVisionModel
    hidden_size: 1024
    intermediate_size: 4096
    num_hidden_layers: 24
    num_attention_heads: 16
    patch_size: 14
stabilityai/stable-diffusion-xl-base-1.0:
  unet:
    class_name: UNet2DConditionModel
    sample_size: 128
    block_out_channels: [320, 640, 1280]
    down_block_types: [DownBlock2D, CrossAttnDownBlock2D, CrossAttnDownBlock2D]
    up_block_types: [CrossAttnUpBlock2D, CrossAttnUpBlock2D, UpBlock2D]
    transformer_layers_per_block: [1, 2, 10]
    attention_head_dim: [5, 10, 20]
    cross_attention_dim: 2048
    use_linear_projection: true
    addition_embed_type: text_time
    addition_time_embed_dim: 256
    projection_class_embeddings_input_dim: 2816
  text_encoder: *clip-l
  text_encoder_2: *clip-big-g
  vae: {<<: *vae, sample_size: 1024, scaling_factor: 0.13025}
stabilityai/stable-diffusion-3.5-medium:
  transformer:
    class_name: SD3Transformer2DModel
    num_layers: 24
    num_attention_heads: 24
    caption_projection_dim: 1536
    pos_embed_max_size: 384
    dual_attention_layers: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12]
    qk_norm: rms_norm
  text_encoder: {<<: *clip-l, class_name: CLIPTextModelWithProjection, projection_dim: 768}
  text_encoder_2: *clip-big-g
  text_encoder_3: *t5-xxl
  vae: {<<: *vae-16, scaling_factor: 1.5305, shift_factor: 0.0609}
black-forest-labs/FLUX.1-dev:
  transformer: {class_name: FluxTransformer2DModel, guidance_embeds: true}
  text_encoder: *clip-l
  text_encoder_2: *t5-xxl
  vae: {<<: *vae-16, scaling_factor: 0.3611, shift_factor: 0.1159}
Tongyi-MAI/Z-Image:
  transformer: {class_name: ZImageTransformer2DModel}
  text_encoder: {<<: *qwen3-4b, class_name: Qwen3Model}
  vae: {<<: *vae-16, scaling_factor: 0.3611, shift_factor: 0.1159}
Qwen/Qwen-Image:
  transformer: {class_name: QwenImageTransformer2DModel}
  text_encoder:
    class_name: Qwen2_5_VLForConditionalGeneration
    text_config:
      hidden_size: 3584
      intermediate_size: 18944
      num_hidden_layers: 28
      num_attention_heads: 28
      num_key_value_heads: 4
      vocab_size: 152064
    vision_config:
      depth: 32
      hidden_size: 1280
      intermediate_size: 3420
      num_heads: 16
      out_hidden_size: 3584
  vae: {class_name: AutoencoderKLQwenImage}
# The next three are from the sources in their comments, and were not compared with the files on the Hub.
black-forest-labs/FLUX.2-klein-4B:
  transformer: # copies of its config.json in other projects
    class_name: Flux2Transformer2DModel
    num_layers: 5
    num_single_layers: 20
    num_attention_heads: 24
    joint_attention_dim: 7680
    guidance_embeds: false
  text_encoder: {<<: *qwen3-4b, class_name: Qwen3ForCausalLM, tie_word_embeddings: true}
  vae: {class_name: AutoencoderKLFlux2}
krea/Krea-2-Raw:
  transformer: {class_name: Krea2Transformer2DModel} # ComfyUI has the same defaults
  text_encoder: # the copy of Qwen3-VL-4B's config.json in musubi-tuner
    class_name: Qwen3VLModel
    text_config: *qwen3-4b
    vision_config:
      depth: 24
      hidden_size: 1024
      intermediate_size: 4096
      out_hidden_size: 2560
      deepstack_visual_indexes: [5, 11, 17]
  vae: {class_name: AutoencoderKLQwenImage}
circlestone-labs/Anima-Base-v1.0-Diffusers:
  transformer: # diffusers' scripts/convert_anima_to_diffusers.py
    class_name: CosmosTransformer3DModel
    num_attention_heads: 16
    rope_scale: [1.0, 4.0, 4.0]
    extra_pos_embed_type: null
  text_encoder: # ComfyUI's Qwen3-0.6B
    class_name: Qwen3Model
    hidden_size: 1024
    intermediate_size: 3072
    num_hidden_layers: 28
    num_attention_heads: 16
    num_key_value_heads: 8
    vocab_size: 151936
  text_conditioner: {class_name: AnimaTextConditioner}
  vae: {class_name: AutoencoderKLQwenImage}
aliases:
  krea/Krea-2-Turbo: krea/Krea-2-Raw
  black-forest-labs/FLUX.2-klein-base-4B: black-forest-labs/FLUX.2-klein-4B
  Tongyi-MAI/Z-Image-Turbo: Tongyi-MAI/Z-Image
  black-forest-labs/FLUX.1-schnell: black-forest-labs/FLUX.1-dev

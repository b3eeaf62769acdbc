name: GPU report
description: Share a run on a real GPU, whether it worked or not
body:
  - type: textarea
    id: report
    attributes:
      label: Results
      description: >-
        Run `make gpu-check` and drop gpu-check.json here. It contains no paths, user names or host names.
        After `make gpu-check EXPERIMENT=1`, drop gpu-experiment.zip here too.
        If you ran the notebook for a free GPU, paste the output of its training cell instead.
    validations:
      required: true
  - type: textarea
    id: notes
    attributes:
      label: Notes
      description: Error messages, other programs that were using the GPU, or your images before and after.

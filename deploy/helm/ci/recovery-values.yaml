# Recovery from one voter after a permanent loss of quorum.
recovery: {pod: holdfast-1}
persistence: {retentionPolicy: {whenScaled: Delete}}
